"""Bounded history for the status page: recent events and merge weights.

It receives journal events as they happen and keeps only as much as the page shows. The journal file
has the full record.
"""

import logging
import math
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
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
        if kind == "round":
            self._round(fields)
        elif kind == "start":
            self._store_failure = ""
        elif kind == "persist_failed":
            if self._store_failure == fields["reason"]:
                return  # the write is retried every second
            self._store_failure = fields["reason"]
        elif kind == "seeded":
            self._persisted()
        described = sentence(kind, fields)
        if described is not None:
            self._note(*described)

    def _round(self, fields: Mapping[str, Any]) -> None:
        self._persisted()
        weights = dict(zip(fields["contributors"], fields["weights"], strict=True))
        if weights:  # a rolled-back fragment has no contributors
            self._weights.append(weights)
        for learner_id, reason in fields["dropped"].items():
            self._note(learner_id, f"was left out of a round: {reason}", is_left_out=True)

    def _persisted(self) -> None:
        if self._store_failure:
            self._store_failure = ""
            self._note("store", "accepts writes again")


def sentence(kind: str, fields: Fields) -> Sentence | None:
    """Returns an event's subject and text, or None for a routine one such as most rounds."""
    if kind == "round":
        kind = "rollback" if "rolled_back" in fields else ""
    if kind in _TEMPLATES:
        subject, text = _TEMPLATES[kind]
        return subject.format_map(fields), text.format_map(fields)
    describe = _DESCRIBERS.get(kind)
    return describe(fields) if describe is not None else None


def _because(text: str, reason: object) -> str:
    return f"{text}: {reason}" if reason else text


def _wait(fields: Fields) -> Sentence:
    if not fields["reason"] or fields["reason"] == PAUSED:
        return fields["subject"], fields["detail"]
    return fields["subject"], _because(f"is waiting ({fields['reason']})", fields["detail"])


def _learner(fields: Fields) -> Sentence:
    state = fields["state"]
    reason = fields["reason"]
    text = state if state in {"joined", "left"} else f"is {state}"
    return fields["learner_id"], _because(text, "" if reason == state else reason)


def _quarantine(fields: Fields) -> Sentence:
    if not fields["reason"]:
        return fields["learner_id"], "is out of quarantine"
    text = (
        f"is quarantined for {fields['seconds']:.0f} s" if fields["seconds"] else "is quarantined"
    )
    return fields["learner_id"], _because(text, fields["reason"])


def _relay(fields: Fields) -> Sentence:
    text = f"its relay at {fields['address']} is {fields['state']}"
    return f"site {fields['site']}", _because(text, fields["reason"])


def _snapshot(fields: Fields) -> Sentence:
    out = ", ".join(sorted(fields["left_out"]))
    return f"snapshot {fields['snapshot']}", "is complete" + (f", without {out}" if out else "")


def _persist_failed(fields: Fields) -> Sentence:
    what = f"round {fields['global_step']}" if fields["global_step"] else "the seed"
    return "store", f"{what} is not persisted, merging waits: {fields['reason']}"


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
}

_DESCRIBERS: Final[Mapping[str, Callable[[Fields], Sentence]]] = {
    "wait": _wait,
    "learner": _learner,
    "quarantine": _quarantine,
    "site": lambda x: (f"site {x['site']}", f"has {len(x['learners'])} of the learners"),
    "relay": _relay,
    "snapshot": _snapshot,
    "persist_failed": _persist_failed,
    "drain": lambda x: (x["learner_id"], _because("is asked to leave", x["reason"])),
    "not_recovered": lambda x: (x["learner_id"], _because("got no inner state", x["reason"])),
    "snapshot_failed": lambda x: (f"snapshot {x['snapshot']}", _because("failed", x["reason"])),
}
