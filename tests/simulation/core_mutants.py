"""Re-introduces known faults into a copy of the core; each must fail the core's tests.

Run as a script: ``python tests/simulation/core_mutants.py [name ...]``. One process imports what
is heavy and forks once per mutant.
"""

import gc
import io
import os
import shutil
import sys
import tempfile
import traceback
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
CORE_TESTS = ROOT / "tests" / "synchronizer" / "core"
TESTS = (
    "pace", "pushes", "rounds", "commit", "membership", "waits", "traces", "norm_bound",
    "quarantine", "counters", "roll_back", "store_lost", "random_fleets", "forced_promotion",
    "election", "deadlines", "spans",
)  # fmt: skip
FIRST_TESTS = {
    "election": (
        "anonymous_claim_of_our_term_deposes", "leading_peer_is_ignored",
    ),
    "deadlines": (
        "needed_push_is_dropped", "straggler_is_waited_for", "leaders_wait_counts",
        "overdue_round_pulls_no_others", "staging_room_is_kept_for_ever", "turns_never_grow",
    ),
    "spans": (
        "a_span_never_runs_out", "spans_alone_start_a_round", "a_failed_step_serves_on",
        "timing_alone_gives_a_span", "a_span_precedes_its_copies", "one_pause_gives_a_span",
    ),
    "commit": ("commit_in_any_order", "publish_before_persist", "a_failed_persist_is_not_retried"),
    "rounds": ("two_rounds_collect", "rounds_are_not_paced"),
    "membership": ("a_lost_seeder_is_waited_for",),
    "norm_bound": ("the_longest_outer_gradient_sets_the_scale", "a_refused_norm_moves_the_scale"),
    "quarantine": (
        "quarantined_learner_is_pulled", "quarantined_learner_stays_pending",
        "quarantine_never_ends", "probed_learner_is_pulled_by_every_round",
        "joining_again_ends_a_quarantine", "an_accepted_push_leaves_the_count",
    ),
    "counters": ("counters_are_not_clamped", "merged_steps_are_counted_again"),
    "roll_back": ("rolled_back_version_remains_a_base", "rollback_undoes_acceptance"),
    "store_lost": ("a_forbidden_seed_is_granted",),
    "forced_promotion": (
        "forced_term_skips_no_gap", "forced_term_has_no_random_offset",
        "promotion_leads_before_it_is_persisted", "promotion_is_lost_at_restart",
        "promotion_never_ends", "higher_claim_does_not_void_promotion", "voided_promotion_is_led",
        "forced_leader_yields_to_lower_term", "rival_of_equal_term_is_ignored",
        "forced_term_is_announced_early", "a_term_that_never_began_is_remembered",
        "outdated_in_sync_set_is_trusted", "empty_lease_store_hides_promotion",
        "forced_leader_asks_no_peers", "promotion_resumes_without_records",
        "failed_promotion_is_retried_at_once", "lease_is_requested_while_promoting",
        "promotion_applies_before_persisted", "promotion_allows_incomplete_store",
        "promotion_fences_replicating_leader", "promotion_fences_lease_holder",
        "promotion_fences_answering_leader", "failed_write_drops_promotion",
        "forced_leader_cannot_publish",
    ),
}  # fmt: skip
"""The test files known to catch each mutant. They run first, and the others follow."""


@dataclass(frozen=True, slots=True)
class Mutant:
    """A fault: in ``module``, ``before`` becomes ``after``."""

    name: str
    module: str
    before: str
    after: str


MUTANTS = (
    Mutant("freshness_is_not_consumed", "scheduler",
           "learner.asked_step = learner.local_step\n            if learner.rest",
           "if learner.rest"),
    Mutant("a_span_never_runs_out", "spans", " if is_new_step else self.remaining.stop", ""),
    Mutant("spans_alone_start_a_round", "scheduler",
           "any(x.fresh or x.rest for x in candidates)",
           "True"),
    Mutant("a_failed_step_serves_on", "scheduler",
           "self.state.roster[learner_id].span.end()", "pass"),
    Mutant("timing_alone_gives_a_span", "spans", " or num_missed < _LAPS_BEHIND", ""),
    Mutant("one_pause_gives_a_span", "spans", "[-2] if len(recent) > 1", "[-1] if recent"),
    Mutant("a_span_precedes_its_copies", "spans", "min(span.planned, planned)", "planned"),
    Mutant("lost_learner_stays_pending", "synchronizer",
           "        self._pushes.drop_learner(learner.learner_id, Reason.LEARNER_GONE, message)\n",
           ""),
    Mutant("commit_in_any_order", "scheduler",
           "            and round_ is self.state.rounds[0]\n", ""),
    Mutant("publish_before_persist", "scheduler",
           "                round_.move(RoundInput.IN_TURN)\n",
           "                round_.move(RoundInput.IN_TURN)\n"
           "                round_.persisted_as = round_.summary(0.0)\n"
           "                state.effects.append("
           "fx.PublishRound(summary=round_.persisted_as, sync_s=0.0))\n"),
    Mutant("already_merged_is_not_checked", "pushes",
           "        if lineage.contributed_since(key.fragment, key.learner_id, event.base):",
           "        if False:"),
    Mutant("the_incarnation_is_not_checked", "pushes",
           "        if refusal is not None:", "        if False:"),
    Mutant("the_term_is_not_checked", "pushes",
           "        if event.term != state.term:", "        if False:"),
    Mutant("a_foreign_base_is_accepted", "pushes",
           "        if ancestry is Ancestry.FOREIGN:", "        if False:"),
    Mutant("no_floor_under_the_grace_window", "pacing",
           "max(self.settings.grace_gamma * slack, shortest)",
           "self.settings.grace_gamma * slack"),
    Mutant("grace_waits_for_all", "scheduler",
           " and now < round_.grace_until:", ":"),
    Mutant("grace_never_ends_early", "scheduler",
           "if not everybody and may_wait and",
           "if may_wait and"),
    Mutant("late_pushes_are_never_dropped", "synchronizer", "self._pushes.drop_late(now)", "pass"),
    Mutant("needed_push_is_dropped", "push_deadlines",
           "            return stalled\n", "            return _after(pending, timeout_s)\n"),
    Mutant("straggler_is_waited_for", "push_deadlines", "if quorum_s is None:", "if True:"),
    Mutant("leaders_wait_counts", "push_deadlines", " + pending.held_s", ""),
    Mutant("overdue_round_pulls_no_others", "scheduler", "self._pull(round_, others, now)", "pass"),
    Mutant("staging_room_is_kept_for_ever", "push_deadlines", "if not waiting:", "if True:"),
    Mutant("turns_never_grow", "push_deadlines", " * 2.0**round_.num_turns_ended", ""),
    Mutant("two_rounds_collect", "scheduler",
           "                round_.move(RoundInput.EARLIER_COLLECTS)\n", "                pass\n"),
    Mutant("falling_back_forgets_what_was_accepted", "scheduler",
           "            round_.move(RoundInput.TOO_FEW_ACCEPTED)\n",
           "            round_.move(RoundInput.TOO_FEW_ACCEPTED)\n"
           "            round_.accepted.clear()\n"),
    Mutant("more_rounds_in_flight_than_overlap", "scheduler",
           "len(state.rounds) >= state.max_in_flight", "len(state.rounds) > 9"),
    Mutant("rounds_are_not_paced", "scheduler",
           "state.opens_at = state.pace.next_opening(state.opens_at, now)",
           "state.opens_at = now"),
    Mutant("a_late_answer_replaces_the_first", "pushes",
           "        if event.key in self._answers:\n            return\n", ""),
    Mutant("a_lost_seeder_is_waited_for", "seeding",
           "            state.seeder = None\n            state.seeded_fragments.clear()\n",
           "            state.seeded_fragments.clear()\n"),
    Mutant("silence_by_subtraction", "roster",
           "if now >= x.last_seen_at + timeout_s]", "if now - x.last_seen_at > timeout_s]"),
    Mutant("a_failed_persist_is_not_retried", "scheduler",
           "        round_.retry_at = retry_at\n",
           "        round_.retry_at = 1e9\n"),
    Mutant("the_longest_outer_gradient_sets_the_scale", "norm_bound",
           "statistics.median_high([statistics.median(x)", "max([statistics.median(x)"),
    Mutant("a_refused_norm_moves_the_scale", "pushes",
           "        bound = scale.find_exceeded(key.fragment, event.norm, num_steps)\n",
           "        bound = scale.find_exceeded(key.fragment, event.norm, num_steps)\n"
           "        scale.observe(key.fragment, key.learner_id, event.norm, 1)\n"),
    Mutant("half_of_the_fleet_moves_the_bound", "norm_bound",
           "statistics.median_low(", "statistics.median_high("),
    Mutant("quarantined_learner_is_pulled", "roster",
           "        return self.live and not self.quarantine\n", "        return self.live\n"),
    Mutant("quarantined_learner_stays_pending", "pushes",
           "self.drop_learner(learner_id, Reason.QUARANTINED, detail)", "pass"),
    Mutant("quarantine_never_ends", "synchronizer", "self._pushes.release(now)", "pass"),
    Mutant("probed_learner_is_pulled_by_every_round", "scheduler",
           " and not self._is_being_probed(x)", ""),
    Mutant("joining_again_ends_a_quarantine", "roster",
           "            learner.quarantine = before.quarantine\n", ""),
    Mutant("an_accepted_push_leaves_the_count", "pushes",
           "        state.quarantine.accepted(name)\n", ""),
    Mutant("counters_are_not_clamped", "pushes",
           "        header = self._clamp_counters(pending.header, sender)\n",
           "        header = pending.header\n"),
    Mutant("merged_steps_are_counted_again", "weights",
           "        num_steps = min(num_steps, local_step - merged_step)\n",
           "        pass\n"),
    Mutant("rolled_back_version_remains_a_base", "scheduler",
           "            state.lineage.restart(round_.fragment, round_.version)\n",
           "            state.lineage.advance(round_.fragment, round_.version)\n"),
    Mutant("rollback_undoes_acceptance", "scheduler",
           " or round_.accepted or not free:", " or not free:"),
    Mutant("a_forbidden_seed_is_granted", "seeding",
           "or state.seed_persisting or state.seed_forbidden:", "or state.seed_persisting:"),
    Mutant("forced_term_skips_no_gap", "election",
           "self._used_term()) + TERM_GAP + draw)", "self._used_term()) + 1 + draw)"),
    Mutant("forced_term_has_no_random_offset", "election", " + TERM_GAP + draw)", " + TERM_GAP)"),
    Mutant("promotion_leads_before_it_is_persisted", "election",
           "return [PersistPromotion(term)]",
           "return [PersistPromotion(term), *self.on_promotion_persisted(term)]"),
    Mutant("promotion_is_lost_at_restart", "election",
           "        self.promotion = ForcedPromotion(forced_term)\n",
           "        self.promotion = ForcedPromotion(0 * forced_term)\n"),
    Mutant("promotion_never_ends", "election",
           "if stored_term >= self.promotion.term or known_term > self.promotion.term:",
           "if False:"),
    Mutant("higher_claim_does_not_void_promotion", "election",
           "if 0 < forced < holder.term else", "if False else"),
    Mutant("voided_promotion_is_led", "election",
           " or term != self.promotion.wanted:", ":"),
    Mutant("forced_leader_yields_to_lower_term", "election",
           "            return self._ask_peers()  # the next", "            pass  # the next"),
    Mutant("forced_term_is_announced_early", "election",
           "not self.is_forced or self.promotion.begun == self.term", "True"),
    Mutant("a_term_that_never_began_is_remembered", "election",
           "        return [Lead(term)]\n",
           "        self._led_term = term\n        return [Lead(term)]\n"),
    Mutant("rival_of_equal_term_is_ignored", "election",
           "if self.role is Role.LEADING and holder.term == self.term and", "if False and"),
    Mutant("anonymous_claim_of_our_term_deposes", "election",
           "holder.term == self.term and holder.leader_id:", "holder.term == self.term:"),
    Mutant("outdated_in_sync_set_is_trusted", "election", " and not has_missed_promotion", ""),
    Mutant("survey_outlives_its_term", "election",
           "self._won_survey_in == reading.term", "self._won_survey_in is not None"),
    Mutant("replaced_store_is_not_missed", "election",
           "if is_excluded and peer.standing is Standing.UNKNOWN:", "if False:"),
    Mutant("leading_peer_is_ignored", "election",
           "            if peer.leads is not None:\n                return",
           "            if False:\n                return"),
    Mutant("forced_leader_asks_no_peers", "election",
           "            return self._ask_peers() if self.is_forced else []\n",
           "            return []\n"),
    Mutant("promotion_resumes_without_records", "election",
           "        if not self.replica.may_lead or self.replica.position == NO_RECORD:\n",
           "        if False:\n"),
    Mutant("failed_promotion_is_retried_at_once", "election",
           "        if now < self._defer_until:\n"
           "            why = f\"the forced",
           "        if False:\n"
           "            why = f\"the forced"),
    Mutant("lease_is_requested_while_promoting", "election",
           "            return [] if self.promotion.wanted else None\n",
           "            return None\n"),
    Mutant("promotion_applies_before_persisted", "election",
           "self.promotion.wanted = term\n",
           "self.promotion.term = self.promotion.wanted = term\n"),
    Mutant("promotion_allows_incomplete_store", "election",
           "    if not has_cut:\n", "    if False:\n"),
    Mutant("promotion_fences_replicating_leader", "election",
           "if seen_at is not None and now < seen_at + self.timeout_s:", "if False:"),
    Mutant("promotion_fences_lease_holder", "election",
           "if reading and (holder := reading.holder) and", "if False and"),
    Mutant("promotion_fences_answering_leader", "election",
           "for peer in peers if peer.leads is not None), None)", "for peer in ()), None)"),
    Mutant("failed_write_drops_promotion", "election",
           "self.promotion.wanted = 0\n        return self._wait",
           "self.promotion.wanted = self.promotion.term = 0\n        return self._wait"),
    Mutant("forced_leader_cannot_publish", "election",
           "        return self.is_forced or self.holds(now)\n",
           "        return self.holds(now)\n"),
)  # fmt: skip


def in_order(mutant: Mutant) -> tuple[str, ...]:
    """All tests, those that are known to catch the fault first."""
    first = {name for name, mutants in FIRST_TESTS.items() if mutant.name in mutants}
    return tuple(sorted(TESTS, key=lambda name: name not in first))


def run(mutant: Mutant | None, tests: tuple[str, ...] = TESTS) -> tuple[bool, str]:
    """Runs the tests on a copy of the core in a fork; returns whether they pass, and the output."""
    with tempfile.TemporaryDirectory() as folder:
        core = Path(folder) / "core"
        shutil.copytree(ROOT / "synchronizer_server" / "core", core)
        if mutant is not None:
            path = core / f"{mutant.module}.py"
            source = path.read_text()
            assert source.count(mutant.before) == 1, f"{mutant.name}: the source has changed"
            path.write_text(source.replace(mutant.before, mutant.after))
        output = Path(folder) / "output"
        child = os.fork()
        if child == 0:
            code = 99
            try:
                code = _child(core, output, tests)
            except BaseException:
                output.write_text(traceback.format_exc())
            finally:
                os._exit(code)
        _, status = os.waitpid(child, 0)
        code = os.waitstatus_to_exitcode(status)
        text = output.read_text() if output.exists() else ""
        assert code in {0, 1}, f"{mutant}: pytest ended with {code}\n{text}"
        return code == 0, text


def _child(core: Path, output: Path, tests: tuple[str, ...]) -> int:
    import pytest

    import synchronizer_server
    from tests.simulation.stale_mutants import refusing_stale_code

    for name in [n for n in sys.modules if n.startswith("synchronizer_server.core")]:
        del sys.modules[name]
    stub = type(sys)("synchronizer_server.core")
    stub.__path__ = [str(core)]
    sys.modules["synchronizer_server.core"] = stub
    synchronizer_server.core = stub  # type: ignore[attr-defined]
    options = [
        "-x",
        "-q",
        "--assert=plain",
        "--tb=line",
        "--no-showlocals",
        "-p",
        "no:cacheprovider",
    ]
    # Plugins by name, as `make test` does: those of a surrounding Python must not join in.
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    options += ["-p", "asyncio", "-p", "timeout", "-p", "hypothesispytest"]
    options += ["-c", str(ROOT / "pyproject.toml")]
    text, code = io.StringIO(), 0
    copied = set(map(str, core.rglob("*.py")))
    with redirect_stdout(text), redirect_stderr(text), refusing_stale_code(copied):
        for name in tests:  # file by file: most faults are found by the first
            code = code or int(pytest.main([*options, str(CORE_TESTS / f"test_{name}.py")]))
    from synchronizer_server.core import rounds

    assert rounds.__file__.startswith(str(core)), "the copy was not what ran"
    output.write_text(text.getvalue())
    return code


def main(names: list[str]) -> int:
    """Prints one line per mutant; returns 1 where one survives."""
    sys.path.insert(0, str(ROOT))
    import hypothesis  # heavy: once for all forks
    import pytest  # noqa: F401

    import decoupled_diloco.settings  # noqa: F401

    # One failing example is enough, so skip shrinking.
    phases = (hypothesis.Phase.explicit, hypothesis.Phase.generate)
    hypothesis.settings.register_profile("mutants", phases=phases)
    hypothesis.settings.load_profile("mutants")
    gc.freeze()  # or every fork searches them, and copies their pages
    passes, text = run(None, ("pace", "pushes", "rounds"))
    assert passes, f"the unchanged core fails:\n{text}"
    survivors = 0
    for mutant in MUTANTS:
        if names and mutant.name not in names:
            continue
        passes, text = run(mutant, in_order(mutant))
        survivors += passes
        failed = [line for line in text.splitlines() if line.startswith(("FAILED", "ERROR"))]
        by = failed[0].split("::")[-1].split(" - ")[0] if failed else "?"
        verdict, how = ("SURVIVES", "") if passes else ("caught  ", by)
        sys.stdout.write(f"{verdict} {mutant.name}: {how}\n")
        sys.stdout.flush()
    sys.stdout.write(f"{survivors} survive\n")
    return 1 if survivors else 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
