"""The lines about training data in ``diloco status``."""

from __future__ import annotations

from typing import Final

from decoupled_diloco.v1 import admin_pb2

_MAX_SHOWN: Final = 8


def data_lines(status: admin_pb2.GetStatusResponse) -> list[str]:
    """Returns the state of leased data and each learner's token counts, if there are any."""
    lines = []
    data = status.data
    settled = f"{data.num_merged:,} merged or skipped, {data.num_returned:,} given back"
    if data.mode == "leases" and data.sources:  # Each source has its own epochs.
        lines.append(f"data: {data.num_leased:,} samples on lease, {settled}")
    elif data.mode == "leases":
        lines.append(
            f"data: epoch {data.epoch}, {data.num_free:,} samples free, {data.num_leased:,} on "
            f"lease, {settled}"
        )
    if data.sources:
        largest = sorted(data.sources, key=lambda x: -x.share)
        texts = [f"{x.name or '(unnamed)'} {x.share:.1%} ({x.epochs:.2f} epochs)" for x in largest]
        lines.append(f"sources: {_join_first(texts)}")
    num_fragments = max(len(status.versions), 1)
    known = [x for x in status.learners if x.tokens_processed]
    if known:
        texts = [_learner_text(x, num_fragments) for x in known]
        lines.append(f"tokens trained / merged: {_join_first(texts)}")
    return lines


def _join_first(texts: list[str]) -> str:
    rest = [f"and {len(texts) - _MAX_SHOWN} more"] if len(texts) > _MAX_SHOWN else []
    return ", ".join([*texts[:_MAX_SHOWN], *rest])


def _learner_text(learner: admin_pb2.LearnerStatus, num_fragments: int) -> str:
    merged = learner.tokens_merged // num_fragments
    text = f"{learner.learner_id} {learner.tokens_processed:,} / {merged:,}"
    if learner.data_stop:
        text += f" (sample {learner.data_position:,}, lease to {learner.data_stop:,})"
    return text
