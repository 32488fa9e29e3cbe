"""Bounded history for the status page: recent events and merge weights.

It receives journal events as they happen and keeps only as much as the page shows. The journal file
has the full record.
"""

import logging
import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from decoupled_diloco.fault_points import wall as wall_clock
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


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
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
    times: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryView:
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


class Events:
    """The most recent distinct events.

    Args:
        most: maximum number to keep.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._kept: dict[tuple[str, str], Event] = {}

    def add(self, event: Event) -> None:
        """Adds an event. A repeated one moves to the front and its count increases."""
        key = event.subject, event.text
        before = self._kept.pop(key, None)
        self._kept[key] = event if before is None else replace(event, times=before.times + 1)
        if len(self._kept) > self._most:
            del self._kept[next(iter(self._kept))]

    def __iter__(self) -> Iterator[Event]:
        return iter(self._kept.values())


class History:
    """Receives journal events from any thread, and keeps what the page shows.

    Args:
        wall: seconds since the epoch, used only for display.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        *,
        wall: Callable[[], float] = wall_clock,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._wall = wall
        self._clock = clock
        self._lock = threading.Lock()
        self._weights: deque[Mapping[str, float]] = deque(maxlen=SHARE_ROUNDS)
        self._store_failure = ""
        self._num_events = 0
        self._news = Events(MAX_EVENTS)
        self._left_out = Events(MAX_LEFT_OUT)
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
            events = sorted([*self._news, *self._left_out], key=lambda x: x.number, reverse=True)
            # Convert now, so that the events' ages survive a change of the wall clock.
            zero = self._wall() - self._clock()
            return HistoryView(
                events=tuple(replace(x, time=round(zero + x.time, 3)) for x in events),
                weights=tuple(self._weights),
            )

    def _note(self, subject: str, text: str, to: Events | None = None) -> None:
        if not text.isprintable():
            text = "".join(x if x.isprintable() else "\N{REPLACEMENT CHARACTER}" for x in text)
        text = text if len(text) <= _MAX_TEXT else text[: _MAX_TEXT - 3] + "..."
        self._num_events += 1
        event = Event(number=self._num_events, time=self._clock(), subject=subject, text=text)
        (self._news if to is None else to).add(event)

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
            self._note(learner_id, f"was left out of a round: {reason}", self._left_out)

    def _persisted(self) -> None:
        if self._store_failure:
            self._store_failure = ""
            self._note("store", "accepts writes again")


def sentence(kind: str, fields: Fields) -> Sentence | None:
    """Returns an event's subject and text, or None for a routine one such as most rounds."""
    describe = _SENTENCES.get(kind)
    return describe(fields) if describe is not None else None


def _because(text: str, reason: object) -> str:
    return f"{text}: {reason}" if reason else text


def _start(fields: Fields) -> Sentence:
    return "synchronizer", f"term {fields['term']} begins at global step {fields['global_step']}"


def _handover(fields: Fields) -> Sentence:
    text = f"hands over to standby {fields['standby_id']}, because {fields['cause']}"
    return "synchronizer", text


def _round(fields: Fields) -> Sentence | None:
    if "rolled_back" not in fields:
        return None
    subject = f"fragment {fields['fragment']}"
    return subject, f"was rolled back in round {fields['global_step']}: {fields['rolled_back']}"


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


_SENTENCES: Final[Mapping[str, Callable[[Fields], Sentence | None]]] = {
    "start": _start,
    "handover": _handover,
    "round": _round,
    "wait": _wait,
    "learner": _learner,
    "quarantine": _quarantine,
    "site": lambda x: (f"site {x['site']}", f"has {len(x['learners'])} of the learners"),
    "relay": _relay,
    "snapshot": _snapshot,
    "persist_failed": _persist_failed,
    "damped": lambda _: ("run", "damped a round with unusually long pushes or few learners"),
    "fault": lambda x: ("run", x["text"]),
    "warning": lambda x: (x["subject"], f"{x['reason']}: {x['message']}"),
    "warning_resolved": lambda x: (x["subject"], f"{x['reason']} is resolved"),
    "seeded": lambda _: ("run", "is seeded"),
    "complete": lambda x: ("run", f"is complete at global step {x['global_step']}"),
    "drained": lambda x: ("run", f"is drained at global step {x['global_step']}"),
    "stop": lambda x: ("synchronizer", f"stopped leading at global step {x['global_step']}"),
    "store_lost": lambda x: ("store", f"lacks the run that {x['learner_id']} holds"),
    "quorum": lambda x: ("quorum", f"is {x['quorum']}, was {x['before']}"),
    "drain": lambda x: (x["learner_id"], _because("is asked to leave", x["reason"])),
    "shards": lambda x: ("shards", x["detail"]),
    "recovery": lambda x: (x["learner_id"], f"asks {x['donor']} for its inner state"),
    "recovered": lambda x: (x["learner_id"], f"has the inner state of {x['donor']}"),
    "not_recovered": lambda x: (x["learner_id"], _because("got no inner state", x["reason"])),
    "snapshot_begun": lambda x: (f"snapshot {x['snapshot']}", "is being taken"),
    "snapshot_failed": lambda x: (f"snapshot {x['snapshot']}", _because("failed", x["reason"])),
}
