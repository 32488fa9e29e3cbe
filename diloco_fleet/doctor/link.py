"""Checks clock skew, round-trip time and bandwidth against the run's requirements."""

from __future__ import annotations

from typing import Final

from decoupled_diloco.codecs import AUTO_CODECS, codec_in_force, get_codec
from decoupled_diloco.layout import Layout
from decoupled_diloco.settings import RunSettings
from diloco_fleet.doctor.client import Pings
from diloco_fleet.doctor.findings import Check, Finding

MOST_SKEW_S: Final = 2.0
_TRIPS_PER_ROUND: Final = 2
"""Report up and pull down, push up and update down."""


def check_clock(pings: Pings) -> Finding:
    """Warns of a skew that the round trip cannot explain."""
    offset_s = pings.offset_s
    within_s = pings.uncertainty_s
    side = "behind" if offset_s > 0 else "ahead of"
    detail = f"{abs(offset_s):.3f} s {side} the leader, +/- {within_s:.3f} s"
    found = Finding(Check.CLOCK, detail, {"offset_s": offset_s, "uncertainty_s": within_s})
    if abs(offset_s) - within_s > MOST_SKEW_S:
        return found.warn("run NTP on both: training needs no wall clock, certificates and logs do")
    return found


def check_round_trip(took_s: float, run: RunSettings, step_s: float | None) -> Finding:
    """Checks the round trip against the run's timing. ``step_s`` is an inner step, if known."""
    found = Finding(Check.ROUND_TRIP, f"{took_s * 1e3:.1f} ms", {"round_trip_s": took_s})
    if took_s > run.heartbeat_timeout_s - run.heartbeat_interval_s:
        return found.warn("one lost packet makes a learner look dead: raise heartbeat_timeout_s")
    if step_s and _TRIPS_PER_ROUND * took_s > run.overlap * step_s:
        return found.warn(
            f"a round takes longer than {run.overlap} inner steps of {step_s:.3g} s: raise "
            "overlap, or take longer steps"
        )
    return found


def check_bandwidth(
    way: Check, bytes_per_s: float, run: RunSettings, layout: Layout | None, step_s: float | None
) -> Finding:
    """Whether all fragments cross within H inner steps, and the largest within tau of them.

    Args:
        way: UPLOAD or DOWNLOAD.
        bytes_per_s: as measured.
        run: the run's settings.
        layout: None where no model is known.
        step_s: time of an inner step; None where it is not known.
    """
    detail = f"{bytes_per_s * 8e-6:,.1f} Mbit/s"
    values = {"bytes_per_s": bytes_per_s}
    if layout is None:
        return Finding(way, detail, values)
    setting = "codec_up" if way is Check.UPLOAD else "codec_down"
    # `auto` can fall back to its smallest codec. Savings from zstd depend on the data.
    name = codec_in_force(getattr(run, setting), AUTO_CODECS[-1]).removesuffix("+zstd")
    sizes = [get_codec(name).planned_bytes(x.num_elements) for x in layout.fragments]
    shortest_s = max(sum(sizes) / run.sync_interval, max(sizes) / run.overlap) / bytes_per_s
    detail += f": in {name}, enough for inner steps of {shortest_s:.2g} s or longer"
    found = Finding(way, detail, values | {"shortest_step_s": shortest_s})
    smaller = f"choose a smaller {setting}, or raise"
    if way is Check.UPLOAD and max(sizes) / bytes_per_s > run.push_timeout_s:
        risk = "the largest push is dropped if a quorum of learners is over twice as fast"
        return found.warn(f"{risk}: {smaller} num_fragments or push_timeout_s")
    if step_s and shortest_s > step_s:
        return found.warn(f"steps take {step_s:.2g} s: {smaller} sync_interval and overlap")
    return found
