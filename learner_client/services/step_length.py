"""Warns of a schedule in global steps that is shorter under ``fast`` than under ``classic``."""

from __future__ import annotations

from dataclasses import asdict

from decoupled_diloco.layout import Layout, layout_in
from decoupled_diloco.recipes import has_short_interval
from decoupled_diloco.settings import RunSettings


def describe_short_steps(run: RunSettings, layout: Layout) -> str:
    """Returns a warning for a script that has a scheduler, or an empty text.

    A global step lasts H / P inner steps. ``fast`` halves both H and P, but a model with few
    tensors limits P under either recipe, so its global steps get shorter. That changes how long a
    script trains only in a run without a length.
    """
    if run.has_end or not has_short_interval(asdict(run)):
        return ""
    longer = run.with_long_interval()
    own = run.sync_interval / layout.num_fragments
    classic = longer.sync_interval / layout_in(longer, layout.tensors).num_fragments
    if own >= classic:
        return ""
    return (
        f"its scheduler counts global steps, and with this small model each takes {own:.3g} inner "
        f"steps instead of {classic:.3g} under the recipe classic, so a schedule that was written "
        "for that ends early; give the run a length, as total_tokens or total_global_steps"
    )
