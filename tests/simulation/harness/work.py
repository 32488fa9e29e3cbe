"""The invariant that at least 99 % of each surviving learner's steps reach the model.

A step is lost in a fragment if no round of the final lineage has merged it, and its learner has it
no longer. Three kinds of loss are excused, because any other rule could merge a step twice or
keep harmful work: an overwrite for cause, a push whose round has ended without any answer arriving,
and a push whose round was redone by a leader of which the learner has never heard. Fleets that have
lost a published round are not judged.
"""

from collections.abc import Iterator
from typing import Final

from decoupled_diloco.errors import HARMFUL
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.lineages import Key

LEAST_SHARE: Final = 0.99


def check_work(fleet: SimulatedFleet, tip: Key | None) -> Iterator[str]:
    """Yields each learner's failure, and counts the steps, each once per fragment."""
    lineages = fleet.oracle.lineages
    is_lineage_lost = fleet.oracle.received_versions - lineages.versions_up_to(tip)
    if is_lineage_lost or not fleet.settings.keeps_delayed_steps:
        return
    merged = lineages.merged_steps(tip)
    terms = {step: term for (term, step), _ in lineages.ancestry(tip)}
    for learner in fleet.learners:
        if learner.is_hostile or not learner.is_training:
            continue
        model = learner.model
        lost = [
            set(range(1, last + 1)) - merged.get((model.number, fragment), set())
            for fragment, last in enumerate(model.written_at)
        ]
        num_steps = model.num_steps * len(lost)
        fleet.counts["steps_of_survivors"] += num_steps
        fleet.counts["steps_of_survivors_lost"] += sum(map(len, lost))
        if learner.was_overwritten or not HARMFUL.isdisjoint(learner.exchange.counts.pushes):
            continue
        for pull, stretch in learner.unanswered.items():
            # The next leader that it joins tells it which rounds are that leader's own.
            next_term = min((x for x in learner.terms if x > pull.term), default=0)
            if terms.get(pull.global_step) != next_term:
                lost[pull.fragment] -= set(range(stretch.first + 1, stretch.last + 1))
        for pull, stretch in learner.pushed.items():
            term = terms.get(pull.global_step, pull.term)
            if term not in learner.terms and (term, pull.global_step) not in learner.rounds_seen:
                lost[pull.fragment] -= set(range(stretch.first + 1, stretch.last + 1))
        if (num_lost := sum(map(len, lost))) > (1 - LEAST_SHARE) * num_steps:
            yield f"{num_lost} of {num_steps} steps of {learner.name} never reach the model"
