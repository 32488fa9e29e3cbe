"""Bounded history for the status page: recent events and merge weights.

It receives journal events as they happen and keeps only as much as the page shows. The journal file
has the full record.
"""

import logging
import math
import threading
from collections import defaultdict, deque
from collections.abc import Mapping
from time import monotonic
from typing import Any, Final, NamedTuple

from decoupled_diloco.fault_points import wall
from decoupled_diloco.telemetry.waits import PAUSED

logger = logging.getLogger(__name__)

MAX_EVENTS: Final = 80
MAX_LEFT_OUT: Final = 20
"""Maximum events about dropped contributions, kept separately so that they evict no others."""
SHARE_ROUNDS: Final = 64
"""Number of rounds over which a learner's share of the merge weight is averaged."""
_MAX_TEXT: Final = 300

Fields = Mapping[str, Any]
Sentence = tuple[str, str]
"""Subject and text."""


class Event(NamedTuple):
    """One entry of the page's event list.

    Attributes:
        number: sequence number in this process, from 1.
        time: time of the latest occurrence. It is stored in monotonic seconds, and `History.view`
            converts it to seconds since the epoch.
        subject: what it happened to.
        text: what happened.
        times: number of occurrences since the entry was created.
    """

    number: int
    time: float
    subject: str
    text: str
    times: int


class HistoryView(NamedTuple):
    """A copy of the history at one moment.

    Attributes:
        events: newest first.
        weights: the merge weights of each recent round, by learner.
    """

    events: tuple[Event, ...]
    weights: tuple[Mapping[str, float], ...]

    @property
    def shares(self) -> dict[str, float]:
        """Each learner's mean share of the weight, from 0 to 1. A round that it missed counts as 0.

        It visits every weight, so read it off the event loop.
        """
        sums: defaultdict[str, float] = defaultdict(float)
        for weights in self.weights:
            whole = sum(weights.values())
            for learner_id, weight in weights.items():
                sums[learner_id] += weight / whole if 0.0 < whole < math.inf else 0.0
        return {learner_id: total / len(self.weights) for learner_id, total in sums.items()}


class History:
    """Receives journal events from any thread, and keeps what the page shows."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._weights: deque[Mapping[str, float]] = deque(maxlen=SHARE_ROUNDS)
        self._store_failure = ""
        self._num_events = 0
        self._news: dict[Sentence, Event] = {}
        self._left_out: dict[Sentence, Event] = {}
        self._failures: set[str] = set()

    def record(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Records an event. An error is logged once per kind and never affects the run."""
        with self._lock:
            try:
                self._record(kind, fields)
            except Exception:
                if kind not in self._failures:
                    self._failures.add(kind)
                    logger.exception("the status page lost an event: %s", kind)

    def view(self) -> HistoryView:
        """Returns a copy of the current history."""
        with self._lock:
            # Convert now, so that the events' ages survive a change of the wall clock.
            zero = wall() - monotonic()
            kept = sorted([*self._news.values(), *self._left_out.values()], reverse=True)
            events = tuple(x._replace(time=round(zero + x.time, 3)) for x in kept)
            return HistoryView(events, tuple(self._weights))

    def _note(self, subject: str, text: str, *, is_left_out: bool = False) -> None:
        """Adds an event. A repeated one moves to the front and its count increases."""
        if not text.isprintable():
            text = "".join(x if x.isprintable() else "\N{REPLACEMENT CHARACTER}" for x in text)
        text = text if len(text) <= _MAX_TEXT else text[: _MAX_TEXT - 3] + "..."
        kept, most = (self._left_out, MAX_LEFT_OUT) if is_left_out else (self._news, MAX_EVENTS)
        before = kept.pop((subject, text), None)
        self._num_events += 1
        times = 1 if before is None else before.times + 1
        kept[subject, text] = Event(self._num_events, monotonic(), subject, text, times)
        if len(kept) > most:
            del kept[next(iter(kept))]

    def _record(self, kind: str, fields: Mapping[str, Any]) -> None:
        if kind == "persist_failed":
            if self._store_failure == fields["reason"]:
                return  # the write is retried every second
            self._store_failure = fields["reason"]
        elif kind in {"start", "seeded", "round"} and self._store_failure:
            self._store_failure = ""
            if kind != "start":
                self._note("store", "accepts writes again")
        if kind == "round":
            weights = dict(zip(fields["contributors"], fields["weights"], strict=True))
            if weights:  # a rolled-back fragment has no contributors
                self._weights.append(weights)
            for learner_id, reason in fields["dropped"].items():
                self._note(learner_id, f"was left out of a round: {reason}", is_left_out=True)
        if (described := sentence(kind, fields)) is not None:
            self._note(*described)


def sentence(kind: str, fields: Fields) -> Sentence | None:
    """Returns an event's subject and text, or None for a routine one such as most rounds."""
    if kind == "round":
        kind = "rollback" if "rolled_back" in fields else ""
    if kind in _TEMPLATES:
        subject, text = _TEMPLATES[kind]
        text = text if fields.get("reason") else text.removesuffix(": {reason}")
        return subject.format_map(fields), text.format_map(fields)
    return _describe(kind, fields)


def _describe(kind: str, fields: Fields) -> Sentence | None:
    """Describes the events for which a template is not enough."""
    reason = fields.get("reason")
    match kind:
        case "wait" if not reason or reason == PAUSED:
            return fields["subject"], fields["detail"]
        case "wait":
            return fields["subject"], _because(f"is waiting ({reason})", fields["detail"])
        case "learner":
            state = fields["state"]
            text = state if state in {"joined", "left"} else f"is {state}"
            return fields["learner_id"], _because(text, "" if reason == state else reason)
        case "quarantine" if not reason:
            return fields["learner_id"], "is out of quarantine"
        case "quarantine":
            period = f" for {fields['seconds']:.0f} s" if fields["seconds"] else ""
            return fields["learner_id"], f"is quarantined{period}: {reason}"
        case "site":
            return f"site {fields['site']}", f"has {len(fields['learners'])} of the learners"
        case "snapshot":
            out = ", ".join(sorted(fields["left_out"]))
            text = f"is complete, without {out}" if out else "is complete"
            return f"snapshot {fields['snapshot']}", text
        case "persist_failed":
            what = f"round {fields['global_step']}" if fields["global_step"] else "the seed"
            return "store", f"{what} is not persisted, merging waits: {reason}"
    return None


def _because(text: str, reason: object) -> str:
    return f"{text}: {reason}" if reason else text


_TEMPLATES: Final[Mapping[str, Sentence]] = {
    "start": ("synchronizer", "term {term} begins at global step {global_step}"),
    "handover": ("synchronizer", "hands over to standby {standby_id}, because {cause}"),
    "stop": ("synchronizer", "stopped leading at global step {global_step}"),
    "rollback": ("fragment {fragment}", "was rolled back in round {global_step}: {rolled_back}"),
    "damped": ("run", "damped a round with unusually long pushes or few learners"),
    "fault": ("run", "{text}"),
    "seeded": ("run", "is seeded"),
    "complete": ("run", "is complete at global step {global_step}"),
    "drained": ("run", "is drained at global step {global_step}"),
    "warning": ("{subject}", "{reason}: {message}"),
    "warning_resolved": ("{subject}", "{reason} is resolved"),
    "store_lost": ("store", "lacks the run that {learner_id} holds"),
    "quorum": ("quorum", "is {quorum}, was {before}"),
    "shards": ("shards", "{detail}"),
    "recovery": ("{learner_id}", "asks {donor} for its inner state"),
    "recovered": ("{learner_id}", "has the inner state of {donor}"),
    "snapshot_begun": ("snapshot {snapshot}", "is being taken"),
    "snapshot_failed": ("snapshot {snapshot}", "failed: {reason}"),
    "relay": ("site {site}", "its relay at {address} is {state}: {reason}"),
    "drain": ("{learner_id}", "is asked to leave: {reason}"),
    "not_recovered": ("{learner_id}", "got no inner state: {reason}"),
}
