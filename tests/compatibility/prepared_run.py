"""A short run of the shipped trainer, whose directory any release can prepare."""

from pathlib import Path

from tests.compatibility.versions import ROOT, Source

GLOBAL_STEPS = 24
SETTINGS = f"""\
[run]
num_learners = 2
quorum = 2 # Every round needs an accepted push from each version.
total_global_steps = {GLOBAL_STEPS}
num_fragments = 4
sync_interval = 4
heartbeat_timeout_s = 30.0
push_floor_s = 20.0
[trainer]
preset = "micro"
sequence_length = 16
batch_size = 2
[fleet]
data = ["{ROOT / "LICENSE"}"]
"""
DEFAULT_RECIPE = SETTINGS.replace("num_fragments = 4\nsync_interval = 4\n", "")


def prepare(source: Source, folder: Path, settings: str = SETTINGS) -> Path:
    (folder / "fleet.toml").write_text(settings)
    arguments = ("prepare", "--run-dir", "run", "--config", "fleet.toml")
    source.run("diloco_fleet.cli", *arguments, folder=folder)
    return folder / "run"
