"""Rebuilds a run's layout, and the settings that were settled with it, from its description."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Final, NamedTuple

from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict
from decoupled_diloco.layout import AUTO, Layout, Strategy, layout_in
from decoupled_diloco.recipes import (
    CLASSIC,
    LONG_INTERVAL,
    OF_RECIPES,
    SHORT_RUN,
    has_usual_interval,
)
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.locations import read_if_exists
from decoupled_diloco.storage.store_format import described_tensors
from synchronizer_server.compat.stores import FORMER_VALUES
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.envelope import decode_run
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.remembering import remembering_last

DATA_MODE_KEY: Final = "data_mode"
"""Holds the mode with which the run began. Descriptions of 0.8.0 lack it."""

_RECIPE_KEY: Final = "recipe"

_decoded = remembering_last(decode_run)


def layout_description(layout: Layout) -> dict[str, object]:
    """Returns the layout as JSON values, for the store."""
    return {
        "strategy": str(layout.strategy),
        "num_fragments": layout.num_fragments,
        "fingerprint": layout.fingerprint,
        "tensors": [
            {
                "name": t.name,
                "shape": list(t.shape),
                "dtype": t.dtype,
                "role": str(t.role),
                "aliases": list(t.aliases),
            }
            for t in layout.tensors
        ],
    }


def describe_recipe_values(settings: RunSettings) -> RunDescription:
    """Returns the keys that record a run's recipe in its description; none for a classic run."""
    if settings.recipe == CLASSIC:
        return {}
    return {_RECIPE_KEY: {name: getattr(settings, name) for name in OF_RECIPES}}


def recipe_values(description: RunDescription | None) -> dict[str, Any]:
    """Returns the recipe with which a run began, and unless that is classic, its values."""
    found = (description or {}).get(_RECIPE_KEY)
    if not isinstance(found, dict):
        return {"recipe": CLASSIC}
    return {**FORMER_VALUES, **{name: found[name] for name in OF_RECIPES if name in found}}


def settled_values(
    description: RunDescription | None, values: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Returns the values that the first join has replaced: H, P and perhaps the codecs."""
    began = recipe_values(description).items()
    replacements = (LONG_INTERVAL, SHORT_RUN) if has_usual_interval(values) else ()
    return next((settled for settled in replacements if settled.items() <= began), {})


def with_settled_values(description: RunDescription | None, settings: RunSettings) -> RunSettings:
    """Brings the settings of a process that started before the first join up to date."""
    return settings.with_values(settled_values(description, asdict(settings)))


def settings_for(description: RunDescription | None, settings: RunSettings) -> RunSettings:
    """Like `with_settled_values`, and puts the layout's strategy in place of ``auto``."""
    settings = with_settled_values(description, settings)
    kept: Any = (description or {}).get("layout")
    return settings.resolved(kept["strategy"]) if kept else settings.resolved()


def layout_from(description: RunDescription | None, settings: RunSettings) -> Layout:
    """Returns the stored layout, after checking that the settings reproduce it.

    With ``strategy = auto``, the stored strategy applies.

    Raises:
        DilocoError: STORE_CORRUPT; UsageError CONFIG_CONFLICT where the settings changed.
    """
    kept: Any = (description or {}).get("layout")
    settings = with_settled_values(description, settings)
    strategy = settings.strategy
    if strategy == AUTO and isinstance(kept, dict) and kept.get("strategy") in tuple(Strategy):
        strategy = kept["strategy"]
    return _rebuild(kept, _Inputs(strategy, settings.num_fragments, settings.overlap))


class _Inputs(NamedTuple):
    strategy: str
    num_fragments: int
    overlap: int


@remembering_last
def _rebuild(kept: Any, settings: _Inputs) -> Layout:  # noqa: ANN401 - unchecked JSON
    try:
        tensors = described_tensors(kept)
        fingerprint = str(kept["fingerprint"])
    except (KeyError, TypeError, ValueError) as error:
        raise DilocoError(
            Reason.STORE_CORRUPT, f"the store's layout cannot be read ({error}); restore a backup"
        ) from error
    problem = ""
    try:
        layout = layout_in(settings, tensors, fingerprint)
    except UsageError as error:
        layout = None
        problem = f" ({error.message})"
    if layout is None or layout.fingerprint != fingerprint:
        raise conflict(
            f"the store holds strategy {kept.get('strategy')!r} with {kept.get('num_fragments')} "
            f"fragments, but strategy = {settings.strategy} and num_fragments = "
            f"{settings.num_fragments} give another layout{problem}: the layout of a run cannot "
            "change; leave these settings out, or choose a new run_id and store"
        )
    return layout


def read_run(paths: StorePaths, run_id: str) -> RunDescription | None:
    """See ``DiskStore.read_run``. Callers share the result, and must not change it."""
    path = paths.run
    data = read_if_exists(path)
    if data is None:
        if paths.records():
            raise DilocoError(
                Reason.STORE_LOST,
                f"{path} is missing, but the store has rounds; restore it from a backup, or begin "
                "a new run in an empty directory",
                path=path,
            )
        return None
    try:
        held, description = _decoded(data)
    except DilocoError as error:
        if error.reason is Reason.STORE_TOO_NEW:
            raise DilocoError(error.reason, f"{path}: {error.message}", path=path) from error
        raise DilocoError(
            Reason.STORE_CORRUPT,
            f"{path} is damaged: {error.message}; restore it from a backup, or begin a new "
            "run in an empty directory",
            path=path,
        ) from error
    if held != run_id:
        raise DilocoError(
            Reason.RUN_MISMATCH,
            f"{paths.root} holds run {held!r}, not {run_id!r}; give this run a "
            "directory of its own",
            path=paths.root,
        )
    return description
