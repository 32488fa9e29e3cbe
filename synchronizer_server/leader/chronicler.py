"""Folds the leader's journal events and the learners' steps into the run's chronicle.

It adds the marks that the supervisor of ``diloco run`` writes, as far as a leader can tell: a
process has crashed if its launcher says so, or if it is replaced without having left.
"""

import logging
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, replace
from typing import Any, Final

import msgspec

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import wall
from decoupled_diloco.storage.chronicle import Activity, Chronicle
from decoupled_diloco.telemetry.blocks import RoundBlock
from decoupled_diloco.telemetry.records import Mark, Round
from decoupled_diloco.telemetry.stepping import GAP_FACTOR, bridge_gaps, length, union
from decoupled_diloco.telemetry.waits import Waits
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.curves import Point, sampled
from synchronizer_server.core.events import StepReported
from synchronizer_server.core.roster import LearnerState
from synchronizer_server.leader.term import LeaderTerm

logger = logging.getLogger(__name__)

MAX_SUBJECTS: Final = 200
"""The marks of one kind. The oldest makes room for a new one."""
_MAX_GAPS: Final = 8
_MAX_RANGES: Final = 256
_MAX_TIMES: Final = 256
_VANISHED: Final = "no notice came, as after SIGKILL, a lack of memory or the loss of its machine"
_DEPOSED: Final = "its term ended without a notice, as after a kill or a partition"


class Chronicler:
    """Keeps the chronicle during one term.

    Args:
        save_soon: is called after an event that no round may follow.

    Attributes:
        has_news: whether there is a reason to store it again.
    """

    def __init__(self, term: LeaderTerm, save_soon: Callable[[], None]) -> None:
        self._term = term
        self._state = term.state
        self._save_soon = save_soon
        self._chronicle = Chronicle(began=wall(), first_step=self._state.committed)
        self._waits = Waits({})
        self.has_news = False
        term.journal.observers.append(self._record)

    def load(self, data: bytes) -> None:
        """Continues a stored chronicle, if there is one."""
        try:
            self._chronicle = Chronicle.decode(data) if data else self._chronicle
        except DilocoError as error:
            logger.error("the run's chronicle begins anew: %s", error.message)
        self._waits = Waits(self._chronicle.waits)

    def encode(self) -> bytes:
        """Returns the chronicle as it is now."""
        chronicle = self._chronicle
        waits = Waits(self._waits.totals)
        waits.add(self._waits.open_marks())
        waits.end_all(wall())
        chronicle.waits = waits.totals
        # JSON has no infinity.
        settings = asdict(self._term.settings).items()
        chronicle.settings = {name: "inf" if x == math.inf else x for name, x in settings}
        # Unlike the status, a file cannot wait to see whether a script has a further stage.
        is_complete = self._state.finished or self._state.have_passes_ended(math.inf)
        return (replace(chronicle, outcome="complete") if is_complete else chronicle).encode()

    @property
    def num_entries(self) -> int:
        """A measure of its size."""
        return len(self._chronicle.learners) + sum(map(len, self._chronicle.marks.values()))

    def _note(self, kind: str, about: object = "", /, **values: object) -> None:
        """Adds a mark, in place of the last one of its kind about the same thing."""
        marks = self._chronicle.marks.setdefault(kind, {})
        before = marks.pop(str(about), None)
        values["count"] = 1 if before is None else before.count + 1
        marks[str(about)] = Mark(kind=kind, time=wall(), values=values)
        if len(marks) > MAX_SUBJECTS:
            del marks[next(iter(marks))]

    def on_step(self, event: StepReported) -> None:
        """Counts a report, and the steps before it whose reports were lost with a leader."""
        state = self._state
        is_current = state.roster.current(event.learner_id, event.incarnation) is not None
        if not (is_current and event.num_steps > 0 and event.step_s > 0):
            return
        own = self._chronicle.learners.setdefault(event.learner_id, Activity())
        now = wall()
        # The duration of a step includes a pause before it, which is no training.
        usual_s = min(event.step_s, own.step_s or event.step_s, now - self._chronicle.began)
        num_steps = event.num_steps if own.local_step is None else event.local_step - own.local_step
        num_steps = max(num_steps, 0)
        begin = max(now - num_steps * usual_s, self._chronicle.began)
        if own.local_step is not None and own.stepping:
            last = own.stepping[-1][1]
            begin = min(begin, last) if now - last <= GAP_FACTOR * usual_s else begin
        own.stepping = intervals = union([*own.stepping, (begin, now)])
        if len(intervals) > 2 * _MAX_GAPS:
            own.stepping = bridge_gaps(intervals, _MAX_GAPS)
            own.bridged_s += length(own.stepping) - length(intervals)
        own.num_tokens += event.num_tokens * num_steps // event.num_steps
        own.state = "training" if self._chronicle.is_open else "idle"
        own.global_step = state.committed
        own.local_step = event.local_step
        own.step_s = min(event.step_s, now - self._chronicle.began)

    def on_join(self, held: Iterable[types_pb2.FragmentVersion]) -> None:
        """Notes the rounds of earlier terms that a learner has applied, which may be lost."""
        highest = self._chronicle.held
        known = {x.term for x in self._chronicle.rounds} - {self._state.term}
        for version in (x.version for x in held if x.version.term in known):
            highest[version.term] = max(highest.get(version.term, 0), version.global_step)

    def end_term(self) -> None:
        """Records a clean end. Learners may leave unseen from now on."""
        self._chronicle.outcome = "drained"
        self._chronicle.is_open = False
        for own in self._chronicle.learners.values():
            own.state = "idle" if own.state == "training" else own.state
        self.has_news = True

    def _record(self, kind: str, fields: Mapping[str, Any]) -> None:
        match kind:
            case "round":
                self._on_round(msgspec.convert({**fields, "time": wall()}, Round))
            case "wait":
                self._waits.add([Mark(kind=kind, time=wall(), values=fields)])
            case "account":
                for part in sorted(fields.keys() - {"term"}):
                    # Each leader counts its own faults in named sources.
                    about = fields["term"] if part == "named_data" else part
                    self._note(kind, about, term=fields["term"], **{part: fields[part]})
            case "site":
                self._note(kind, fields["site"], **fields)
            case "start":
                self._on_start(fields)
            case "learner" if own := self._chronicle.learners.get(fields["learner_id"]):
                self._on_learner(fields["learner_id"], own, LearnerState(fields["state"]))
            case "handover" if self._chronicle.is_open:
                self._chronicle.is_open = False
                self._note_crash("synchronizer", f"it handed over, because {fields['cause']}")
                self._announce()
            case "warning" | "warning_resolved":
                self._on_warning(kind, {k: x for k, x in fields.items() if k != "output"})
            case "complete":
                self._announce()

    def _announce(self) -> None:
        self.has_news = True
        self._save_soon()

    def _note_crash(self, process: str, cause: str, *, latest: float = math.inf) -> None:
        step = min(self._state.committed, latest)
        self._note("exit", f"{process} {cause}", process=process, cause=cause, global_step=step)

    def _on_start(self, fields: Mapping[str, Any]) -> None:
        chronicle = self._chronicle
        if chronicle.is_open:
            self._note_crash("synchronizer", _DEPOSED)
        self._note("start", fields["term"], **fields, follows_stop=chronicle.outcome != "unknown")
        chronicle.is_open = True
        chronicle.outcome = "unknown"
        step = fields["global_step"]
        chronicle.timeline = tuple(x for x in chronicle.timeline if x.global_step <= step)
        self.has_news = True

    def _on_round(self, entry: Round) -> None:
        chronicle = self._chronicle
        if "layout" not in chronicle.marks and (layout := self._term.layout) is not None:
            self._note(
                "layout", num_parameters=layout.num_parameters, num_fragments=layout.num_fragments
            )
        block = RoundBlock.of(entry)
        if not (chronicle.rounds and chronicle.rounds[-1].absorb(block)):
            chronicle.rounds.append(block)
        total = chronicle.rounds[-1]
        if total.data is not None and len(total.data.ranges) > _MAX_RANGES:
            total.data = replace(total.data, ranges=total.data.ranges[-_MAX_RANGES:])
        point = Point(entry.global_step, self._state.num_tokens, entry.time)
        chronicle.timeline = sampled((*chronicle.timeline, point), _MAX_TIMES)
        self.has_news = True

    def _on_learner(self, name: str, own: Activity, state: LearnerState) -> None:
        learner = self._state.roster.find(name)
        if state is LearnerState.JOINED and learner is not None and learner.is_new_process:
            if own.state in ("training", "silent"):
                self._note_crash(name, _VANISHED, latest=own.global_step + 1)  # its last round
            if own.state != "idle":
                self._note("restart", name, process=name)
            own.state = "idle"
            own.local_step = None
        elif state.has_left and own.state != "crashed":
            own.state = "idle"
            self._announce()  # This may be the end of the run, which no round follows.
        elif state is LearnerState.GONE and own.state == "training":
            own.state = "silent"
            self._announce()

    def _on_warning(self, kind: str, fields: Mapping[str, Any]) -> None:
        subject = fields["subject"]
        self._note(kind, f"{fields['reason']} {subject}", **fields)
        if kind == "warning" and fields["reason"] == Reason.LEARNER_FAILED:
            self._note_crash(subject, fields["message"])
            if own := self._chronicle.learners.get(subject):
                own.state = "crashed"
        self._announce()
