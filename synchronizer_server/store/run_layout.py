"""Rebuilds a run's layout from its stored description."""

from __future__ import annotations

from typing import Any, NamedTuple

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.layout import AUTO, Layout, Strategy, layout_in
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.store_format import described_tensors
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.remembering import remembering_last


def settings_for(description: RunDescription | None, settings: RunSettings) -> RunSettings:
    """Returns the settings with the described layout's strategy in place of ``auto``."""
    kept: Any = (description or {}).get("layout")
    return settings.resolved(kept["strategy"]) if kept else settings.resolved()


def layout_from(description: RunDescription | None, settings: RunSettings) -> Layout:
    """Returns the stored layout, after checking that the settings reproduce it.

    With ``strategy = auto``, the stored strategy applies.

    Raises:
        DilocoError: STORE_CORRUPT; UsageError CONFIG_CONFLICT where the settings changed.
    """
    kept: Any = (description or {}).get("layout")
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
        layout, problem = None, f" ({error.message})"
    if layout is None or layout.fingerprint != fingerprint:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"the store holds strategy {kept.get('strategy')!r} with {kept.get('num_fragments')} "
            f"fragments, but strategy = {settings.strategy} and num_fragments = "
            f"{settings.num_fragments} give another layout{problem}: the layout of a run cannot "
            "change; leave these settings out, or choose a new run_id and store",
        )
    return layout
