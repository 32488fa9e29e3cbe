"""Chooses a run's settings as a starting synchronizer does, from flags, a file and its store."""

from decoupled_diloco.config.loading import load_settings
from decoupled_diloco.recipes import OF_RECIPES
from decoupled_diloco.settings import RunSettings
from diloco_fleet.local.settings import resolve
from synchronizer_server.node.run_settings import choose_settings


def choose(store, file=None, **flags):
    def load(defaults):
        return load_settings(
            RunSettings, flags=flags, environ={}, file=file, section="run", defaults=defaults
        )

    return choose_settings(load, store)


def listing(folder, **values):
    """Returns the file that the chart and Compose give to a synchronizer."""
    file = folder / "synchronizer.toml"
    resolved = resolve({"total_global_steps": 0, **values}, {}, None, default_run_id="run")
    file.write_text(resolved.to_synchronizer_toml())
    return file


def of_recipe(run):
    return {name: getattr(run, name) for name in OF_RECIPES}
