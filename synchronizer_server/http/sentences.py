"""Turns journal events into a subject and a short text for the status page."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from decoupled_diloco.telemetry.waits import PAUSED

Fields = Mapping[str, Any]
Sentence = tuple[str, str]
"""Subject and text."""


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
