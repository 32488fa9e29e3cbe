"""Explains a recommendation by the options that the planner passed over."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.planner import (
    GOODPUT_GIVEN_UP,
    MANY_LEARNERS,
    NOT_SIMULATED,
    SHORT_RUN_STEPS,
    SMALL_CODEC,
    Option,
    best_of_each,
    learner_settings,
    passed_over,
)


def explain_choice(options: Sequence[Option], best: Option, run: RunSettings) -> list[str]:
    """Returns a paragraph for each setting in which the planner had a choice.

    Args:
        options: all that were compared.
        best: the recommended one.
        run: the settings from which the survey began.
    """
    paragraphs = (
        _explain_learners(options, best),
        _explain_quorum(options, best),
        _explain_traffic(options, best, run),
        _explain_recovery(best.applied_to(run)),
    )
    return [text for sentences in paragraphs if (text := " ".join(sentences))]


def _explain_learners(options: Sequence[Option], best: Option) -> Iterator[str]:
    rows = best_of_each(options)
    if len(rows) == 1:
        return
    yield (
        f"M = {best.num_learners} is the fewest learners within {100 * GOODPUT_GIVEN_UP:g} points "
        "of the best goodput, and fewer learn more per token."
    )
    if fewer := [x for x in rows if x.num_learners < best.num_learners]:
        yield f"M = {fewer[-1].num_learners} {_drawback(fewer[-1])}."
    elif best.num_learners == 1:
        yield "If your chips are in several datacenters, give their number as --sites."


def _explain_quorum(options: Sequence[Option], best: Option) -> Iterator[str]:
    if len({x.quorum for x in options if x.num_learners == best.num_learners}) == 1:
        return
    yield f"K = {best.quorum} is the lowest quorum that works, so rounds wait the least."
    if lower := [x for x in passed_over(options, best) if _traffic(x) == _traffic(best)]:
        yield f"K = {lower[-1].quorum} {_drawback(lower[-1])}."


def _explain_traffic(options: Sequence[Option], best: Option, run: RunSettings) -> Iterator[str]:
    if len({_traffic(x) for x in options}) == 1:
        return
    if best.sync_interval < run.sync_interval:
        yield (
            f"H = P = {best.sync_interval} lowers the loss of {MANY_LEARNERS} or more learners in "
            f"a run of at most {SHORT_RUN_STEPS:,} steps, and the links and the hub have room."
        )
        return
    drawbacks: dict[str, str] = {}
    for option in passed_over(options, best):
        if _traffic(option) != _traffic(best):
            drawbacks.setdefault(_traffic(option), _drawback(option))
    if not drawbacks:
        yield f"{_traffic(best)} fits the links, the ranks and the hub, so H need not rise."
        return
    yield f"{_traffic(best)} merges as often and as exactly as the fleet allows."
    yield from (f"{name} {drawback}." for name, drawback in drawbacks.items())
    if best.codec == SMALL_CODEC:
        yield f"Halving the traffic with {SMALL_CODEC} costs no more loss than doubling H does."


def _explain_recovery(run: RunSettings) -> Iterator[str]:
    if source := learner_settings(run).get("recover"):
        yield (
            f"--recover {source} spares the link: at so short an H, every restart would "
            "otherwise fetch a peer's optimizer state."
        )


def _traffic(option: Option) -> str:
    return f"H = {option.sync_interval} in {option.codec}"


def _drawback(option: Option) -> str:
    if option.objection in ("", NOT_SIMULATED):
        return f"has a goodput of only {option.goodput:.1%}"
    return f"is ruled out ({option.objection})"
