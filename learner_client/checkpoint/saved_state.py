"""Encodes a learner's state as a flat dict of tensors for safetensors. Nothing is pickled."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import partial

import torch

from decoupled_diloco.errors import invalid
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.values.versions import DIGEST_BYTES, DigestKind, Version, copy_digest
from learner_client.checkpoint.outline import json_from, json_tensor
from learner_client.core.counters import Counters, Totals
from learner_client.core.origin import Origin
from learner_client.data.leases.values import SavedLeases, saved_leases_from
from learner_client.model.buffer_pool import host_vector
from learner_client.model.tensors import bytes_of

_WITH_COPIES, _WITHOUT_COPIES = _FORMATS = (1, 2)
"""The second format stores the digests of the published copies instead of their values."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotCut:
    """Identifies the snapshot for which a state was captured, partway through a step boundary.

    Attributes:
        name: the snapshot's term and global step.
        num_tokens: tokens of the inner step that had just ended and is not yet reported.
    """

    name: SnapshotName
    num_tokens: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumePoint:
    """The counters and versions with which a learner resumes.

    Attributes:
        counters: steps and tokens, and where each fragment's counters start.
        versions: the version applied last, by fragment.
        copies: the published copies of those versions (fp32, CPU), all or none. An island has none
            here, because its ranks save their own ranges; see `SavedCopies`.
        cut: the snapshot that the state belongs to, or None if it was saved between steps.
        leases: the data leases, for a snapshot of a run that leases data. Otherwise None.
        trace: the position on the tape (see `Tracer.saved`). Empty if no tape is recorded.
        origin: the run and history in which it was saved.
        fresh_at: the global step at which the optimizer state was last fresh.
        is_void: whether the model that was saved with it must be reset to the published copy.
    """

    fingerprint: str
    local_step: int
    counters: Counters
    versions: dict[int, Version]
    copies: dict[int, torch.Tensor]
    cut: SnapshotCut | None = None
    leases: SavedLeases | None = None
    trace: bytes = b""
    origin: Origin = field(default_factory=Origin)
    fresh_at: int = 0
    is_void: bool = False

    def to_dict(self, *, copy: bool = True) -> dict[str, torch.Tensor]:
        """Returns the state as named tensors. Without ``copy``, they must not be changed."""
        on_cpu = partial(torch.tensor, device="cpu")
        rows = [(x.num_steps, x.num_tokens) for x in (self.counters.totals, *self.counters.origins)]
        applied = [(o.num_steps, o.num_tokens) for o in self.counters.applied_origins]
        versions = [version for _, version in sorted(self.versions.items())]
        is_xxh3 = [DigestKind.of(v.digest) is DigestKind.XXH3 for v in versions]
        state = {
            "format": on_cpu([_WITH_COPIES if self.copies else _WITHOUT_COPIES]),
            "fingerprint": on_cpu(list(bytes.fromhex(self.fingerprint)), dtype=torch.uint8),
            "local_step": on_cpu([self.local_step]),
            "counters": on_cpu(rows),
            "applied": on_cpu(applied),
            "versions": on_cpu([(v.term, v.global_step) for v in versions]),
            "xxh3": on_cpu(is_xxh3),
        }
        if self.cut is not None:
            name = self.cut.name
            state["cut"] = on_cpu([name.term, name.global_step, self.cut.num_tokens])
        if self.leases is not None:
            state["leases"] = self.leases.to_tensor()
            if named := self.leases.named_to_json():
                state["named_leases"] = json_tensor(named)
        if self.trace:
            state["trace"] = on_cpu(list(self.trace), dtype=torch.uint8)
        if self.origin.run_uid:
            state["origin"] = json_tensor(asdict(self.origin))
        if self.fresh_at:
            state["fresh_at"] = on_cpu([self.fresh_at])
        if self.is_void:
            state["void"] = on_cpu([True])
        if not self.copies:
            state["digests"] = on_cpu([list(v.digest) for v in versions], dtype=torch.uint8)
        for p, vector in sorted(self.copies.items()):
            # Outer gradients are computed against the original, and callers may change the result.
            state[f"published.{p}"] = vector.clone() if copy else vector
        return state


def saved_state_from(state: Mapping[str, torch.Tensor]) -> ResumePoint:
    """Decodes and validates the result of ``ResumePoint.to_dict``, and copies its tensors.

    Raises:
        UsageError: ``CONFIG_INVALID`` if it is not such a state.
    """
    saved = check_saved_state(state)
    for p, stored in saved.copies.items():
        saved.copies[p] = vector = host_vector(len(stored)).copy_(stored.detach())
        digest = copy_digest(bytes_of(vector), DigestKind.of(saved.versions[p].digest))
        saved.versions[p] = replace(saved.versions[p], digest=digest)
    return saved


def check_saved_state(state: Mapping[str, torch.Tensor]) -> ResumePoint:
    """Like `saved_state_from`, without copying or hashing the published copies."""
    try:
        return _read(state)
    except (KeyError, ValueError, IndexError, RuntimeError, TypeError, AttributeError) as error:
        raise invalid(
            f"this is not a learner's saved state ({type(error).__name__}: {error}); give what "
            "learner.state_dict() returned"
        ) from error


def _read(state: Mapping[str, torch.Tensor]) -> ResumePoint:
    """Parses a state without copying. Each digest of a copy is a placeholder of the right kind."""
    if state["format"].tolist() not in [[x] for x in _FORMATS]:
        raise ValueError(f"format {state['format'].tolist()}, but this version reads {_FORMATS}")
    totals, *origins = _totals_from(state["counters"])
    applied = _totals_from(state["applied"])
    starts = [*origins, *applied]
    if any(o.num_steps > totals.num_steps or min(o.num_steps, o.num_tokens) < 0 for o in starts):
        raise ValueError("the counters start after they end")
    published = {p: _read_published(state, p) for p in range(len(state["versions"]))}
    if not len(published) == len(origins) == len(applied):
        raise ValueError("counters and published copies cover different fragments")
    fingerprint = bytes(state["fingerprint"].tolist())
    if len(fingerprint) != DIGEST_BYTES:
        raise ValueError("the fingerprint is not a SHA-256 digest")
    if "leases" in state and "cut" not in state:
        raise ValueError("the state has leases but no snapshot")
    named_leases = json_from(state["named_leases"]) if "named_leases" in state else ()
    counters = Counters(len(origins), totals=totals, origins=tuple(origins), applied=tuple(applied))
    return ResumePoint(
        fingerprint=fingerprint.hex(),
        local_step=int(state["local_step"].item()),
        counters=counters,
        versions={p: version for p, (version, _) in published.items()},
        copies={p: vector for p, (_, vector) in published.items() if vector is not None},
        cut=_cut_from(state["cut"]) if "cut" in state else None,
        leases=saved_leases_from(state["leases"], named_leases) if "leases" in state else None,
        trace=bytes(state["trace"].flatten().tolist()) if "trace" in state else b"",
        origin=Origin(**json_from(state["origin"])) if "origin" in state else Origin(),
        fresh_at=int(state["fresh_at"].item()) if "fresh_at" in state else 0,
        is_void="void" in state,
    )


def _read_published(
    state: Mapping[str, torch.Tensor], p: int
) -> tuple[Version, torch.Tensor | None]:
    term, global_step = map(int, state["versions"][p].tolist())
    if state["format"].item() == _WITHOUT_COPIES:
        if len(digest := bytes(state["digests"][p].tolist())) != DIGEST_BYTES:
            raise ValueError(f"fragment {p} has no valid digest")
        return Version(term, global_step, digest), None
    vector = state[f"published.{p}"]
    if vector.dtype != torch.float32 or vector.dim() != 1:
        raise ValueError(f"published.{p} is not an fp32 vector")
    if vector.is_meta or vector.layout != torch.strided:
        raise ValueError(f"published.{p} has no dense data")
    kind = DigestKind.XXH3 if "xxh3" in state and state["xxh3"][p] else DigestKind.SHA256
    return Version(term, global_step, copy_digest(memoryview(b""), kind)), vector


def _totals_from(rows: torch.Tensor) -> list[Totals]:
    return [Totals(num_steps=int(steps), num_tokens=int(tokens)) for steps, tokens in rows.tolist()]


def _cut_from(row: torch.Tensor) -> SnapshotCut:
    term, global_step, num_tokens = (int(value) for value in row.tolist())
    if min(term, global_step, num_tokens) < 0:
        raise ValueError("the snapshot's cut has a negative number")
    return SnapshotCut(name=SnapshotName(term, global_step), num_tokens=num_tokens)
