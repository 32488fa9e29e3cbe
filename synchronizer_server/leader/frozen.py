"""Compares a joining learner's fingerprints, script and frozen weights with those of the run."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, TensorSpec
from decoupled_diloco.rpc.frozen import FrozenTensor
from decoupled_diloco.storage.run_identity import parent_of
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.fingerprints import (
    DETECTED_ADDED_TOKENS,
    DETECTED_TOKENIZER,
    FINGERPRINTS_KEY,
)
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.roster import Roster
from synchronizer_server.core.rounds import Round
from synchronizer_server.core.state import CoreState
from synchronizer_server.store.base import RunDescription

_MAX_DIGESTS: Final = 4096
"""This many digests fit into a message together with the longest list of tensors."""

_MAX_SCRIPTS: Final = 64
_MAX_CHARACTERS: Final = 16
_MAX_NAMES: Final = 1024
_DETECTED: Final = {
    DETECTED_TOKENIZER: "its tokenizer's vocabulary",
    DETECTED_ADDED_TOKENS: "its tokenizer's list of added tokens",
}
"""The fingerprints in which a difference is only a warning."""


def stated_by(request: pb.JoinRequest) -> dict[str, str]:
    """Returns all fingerprints of a joining learner."""
    added = {DETECTED_ADDED_TOKENS: request.added_tokens} if request.added_tokens else {}
    return {**request.fingerprints, **added}


def describe_fingerprints(request: pb.JoinRequest) -> dict[str, object]:
    """Returns the keys that the first learner's fingerprints add to the run's description."""
    stated = dict(sorted(stated_by(request).items()))
    return {FINGERPRINTS_KEY: stated} if stated else {}


class Fingerprints:
    """The run's fingerprints. If the run has not stored one, the term's first learner sets it.

    A branch may change its data and code, so it ignores its parent's fingerprints.
    """

    def __init__(self, description: RunDescription | None) -> None:
        stored: Any = (description or {}).get(FINGERPRINTS_KEY, {})
        self._values: dict[str, str] = {} if parent_of(description) else dict(stored)

    def check(self, request: pb.JoinRequest) -> None:
        """Raises DilocoError DATA_MISMATCH if a new process states another value than the run's.

        A rejoining process is not checked, because it was admitted before. Otherwise a single
        misconfigured learner that reached a new leader first would lock out all correct learners.
        """
        if request.HasField("previous_incarnation") and not request.snapshot:
            return
        for name, value in sorted(request.fingerprints.items()):
            if name not in _DETECTED and (ours := self._values.get(name, value)) != value:
                raise DilocoError(
                    Reason.DATA_MISMATCH,
                    f"the fingerprint {name!r} of {request.learner_id} is {value!r}, and that of "
                    f"the run is {ours!r}; use the same on all learners. If they are meant to "
                    f"differ, start this one with DILOCO_FINGERPRINTS={name}=",
                )

    def warning(self, request: pb.JoinRequest) -> str:
        """Returns a message if a learner's detected tokenizer is not the run's; else nothing."""
        stated = stated_by(request)
        for name, subject in _DETECTED.items():
            if name in stated and (ours := self._values.get(name, stated[name])) != stated[name]:
                return (
                    f"{subject} ({stated[name]}) differs from that of the run ({ours}), which "
                    "harms a shared embedding. Drain the learner whose tokenizer is wrong. If they "
                    f"are meant to differ, set DILOCO_FINGERPRINTS={name}="
                )
        return ""

    def add(self, request: pb.JoinRequest) -> None:
        """Records an admitted learner's fingerprints, where the run has none of that name yet."""
        if len(self._values) < _MAX_NAMES:
            self._values = stated_by(request) | self._values


def record_script(state: CoreState, script: str) -> bool:
    """Notes a joining script's digest. Returns whether only other scripts have trained the run.

    Every record names the global step at which each script first joined. A script has taken part
    once a later round is committed. Until then, the learner refuses to end without a step of its
    own, so that a changed script cannot deliver another's model.

    The result is False for the shipped trainer, whose settings the run stores, and for a run whose
    rounds were all committed before it knew any script.
    """
    if not script or state.settings.trainer_json:
        return False
    script = script[:_MAX_CHARACTERS]
    joined_at = dict(state.extensions.scripts)
    trained = {name for name, step in joined_at.items() if step < state.committed}
    joined_at.setdefault(script, state.committed)
    state.extensions = replace(state.extensions, scripts=tuple(joined_at.items())[-_MAX_SCRIPTS:])
    return bool(trained) and script not in trained


class FrozenPieces:
    """Keeps what each learner stated in its last accepted push of each fragment, for one term."""

    def __init__(self) -> None:
        self._stated: defaultdict[int, dict[str, tuple[Incarnation, frozenset[int]]]]
        self._stated = defaultdict(dict)

    def on_accepted(self, key: PushKey, frozen: frozenset[int]) -> None:
        """Records the indices of the pieces that a push states to be frozen."""
        self._stated[key.fragment][key.learner_id] = key.incarnation, frozen

    def of(self, round_: Round, roster: Roster) -> list[int]:
        """Returns the indices of the pieces that every learner has frozen, for a full round.

        For a live learner that misses the round, its last push is used. A learner that has not
        pushed yet is ignored. Otherwise the outer momentum would keep moving a frozen layer while
        that learner starts.
        """
        stated = self._stated[round_.fragment]
        sets = [stated[learner_id][1] for learner_id in round_.accepted]
        if not (sets and all(sets)):
            return []
        for learner in roster.taking_part():
            incarnation, frozen = stated.get(learner.learner_id, (None, frozenset()))
            if incarnation == learner.incarnation:
                sets.append(frozen)
        return sorted(frozenset.intersection(*sets))


def describe_frozen(frozen: Sequence[FrozenTensor]) -> dict[str, object]:
    """Returns the keys that the first learner's frozen weights add to the run's description."""
    rows = [{"name": x.name, "digest": x.digest.hex(), "shared": x.shared} for x in frozen]
    for row, tensor in zip(rows, frozen, strict=True):
        if tensor.spec is not None and not tensor.shared:
            row["dtype"] = tensor.spec.dtype
    return {"frozen": rows} if rows else {}


def list_unshared_digests(description: RunDescription) -> list[admin_pb2.UnsharedDigest]:
    """Returns what an evaluator needs to compare the frozen weights that the run does not hold."""
    rows: Any = description.get("frozen", [])
    unshared = list(enumerate(row for row in rows if not row["shared"]))
    return [
        admin_pb2.UnsharedDigest(
            index=index, digest=bytes.fromhex(row["digest"]), dtype=row.get("dtype", "")
        )
        for index, row in unshared[:: 1 + len(unshared) // _MAX_DIGESTS]
    ]


def shared_specs(frozen: Sequence[FrozenTensor], layout: Layout | None) -> list[TensorSpec]:
    """Returns the frozen tensors that are in the layout, or that a new run puts into its layout."""
    known = [tensor for tensor in frozen if tensor.shared] if layout is None else layout.tensors
    names = {tensor.name for tensor in known}
    return [tensor.spec for tensor in frozen if tensor.spec is not None and tensor.name in names]


class FrozenWeights:
    """The frozen weights of a run. A run that has recorded none compares nothing.

    Raises:
        DilocoError: ``STORE_CORRUPT`` where the description cannot be read.
    """

    def __init__(self, description: RunDescription | None) -> None:
        rows: Any = (description or {}).get("frozen", [])
        try:
            self._weights = {row["name"]: (row["digest"], row["shared"]) for row in rows}
        except (KeyError, TypeError) as error:
            raise DilocoError(
                Reason.STORE_CORRUPT,
                f"the store's list of frozen weights cannot be read ({error}); restore a backup",
            ) from error

    def check(
        self,
        learner_id: str,
        trainable: Sequence[TensorSpec],
        frozen: Sequence[FrozenTensor],
        layout: Layout,
        *,
        has_merged: bool,
    ) -> None:
        """Refuses a learner whose frozen weights are not the run's.

        Args:
            learner_id: the learner.
            trainable: its trainable tensors.
            frozen: its frozen tensors; none where it does not want them compared.
            layout: the run's layout.
            has_merged: whether the run has merged a round. Shared weights may have been trained
                since, so they are no longer compared: the learner loads the published values.

        Raises:
            DilocoError: ``LAYOUT_MISMATCH``, naming the first tensor that differs.
        """
        digests = {tensor.name: tensor.digest.hex() for tensor in frozen}
        trained = {spec.name for spec in trainable}
        for name, (digest, is_shared) in self._weights.items():
            if name in digests:
                if digests[name] != digest and not (is_shared and has_merged):
                    raise _mismatch(
                        name,
                        f"differs between {learner_id} and the run's first learner; load "
                        "the same frozen weights, or seed their initialization alike. If they "
                        'are meant to differ, begin the run with frozen_weights="local"',
                    )
            elif not is_shared and name in trained:
                raise _mismatch(
                    name,
                    f"is trainable at {learner_id} but not part of this run; to unfreeze it, "
                    'begin the run with frozen_weights="shared"',
                )
            elif is_shared and name not in trained:
                raise _mismatch(
                    name,
                    f"is part of this run, but {learner_id} does not share it; give all "
                    "learners the same model and frozen_weights",
                )
            elif not is_shared and digests:
                raise _mismatch(name, f"is missing at {learner_id}; train the same model")
        known = self._weights.keys() | {spec.name for spec in layout.tensors}
        if self._weights and (extra := digests.keys() - known):
            raise _mismatch(min(extra), f"exists only at {learner_id}; train the same model")


def _mismatch(name: str, problem: str) -> DilocoError:
    return DilocoError(Reason.LAYOUT_MISMATCH, f"frozen tensor {name!r} {problem}", tensor=name)
