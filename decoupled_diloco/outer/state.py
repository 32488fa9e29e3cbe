"""The fp32 vectors of a fragment."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Self

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.kernels import Floats, bytes_of
from decoupled_diloco.values.versions import (
    DigestKind,
    Version,
    copy_digest,
    digest_of_slabs,
    slab_digests,
)

MAX_EXTRA: Final = 5
"""The most vectors that an outer optimizer may keep beside the momentum."""

_TAKEN: Final = frozenset({"published", "residual", "momentum", "gradient", "__metadata__"})


def are_extra_names(names: Collection[str]) -> bool:
    """Whether files and messages can hold such vectors beside the three of every state."""
    is_new = len(set(names) - _TAKEN) == len(names) <= MAX_EXTRA
    return is_new and not isinstance(names, str) and all(x.isidentifier() for x in names)


@dataclass(frozen=True, kw_only=True, eq=False)
class FragmentState:
    """One version of a fragment at the synchronizer.

    A state never changes, so checkpoints, standbys and watchers share it without locks or copies.
    The next state reuses the memory of one that is no longer needed; see `decoupled_diloco.memory`.

    Attributes:
        published: published copy, fp32 [n]: what every learner that follows holds, bit for bit.
        residual: exact parameters minus published copy, fp32 [n]: what the codec still owes.
        momentum: buffer of the outer optimizer, fp32 [n].
        extra: the further vectors of the optimizer that took the last step, fp32 [n], by name.
        is_fresh: whether residual and momentum are known to be zero, and need not be stored.
        digests: the digests of the published copy that have been computed so far.
        slabs: the digests of its slabs, once they have been computed.
    """

    published: Floats
    residual: Floats
    momentum: Floats
    extra: dict[str, Floats] = field(default_factory=dict)
    is_fresh: bool = False
    digests: dict[DigestKind, bytes] = field(default_factory=dict)
    slabs: list[bytes] = field(default_factory=list, init=False)

    @classmethod
    def seeded(cls, parameters: Floats) -> Self:
        """Returns the state with this published copy, which is not copied, and all else zero."""
        zeros = memory.zeros(len(parameters), np.float32)
        return cls(published=parameters, residual=zeros, momentum=zeros, is_fresh=True)

    @classmethod
    def empty(cls, num_elements: int) -> Self:
        """Returns an uninitialized state, for `put` to fill before it is used."""
        published, residual, momentum = (memory.empty(num_elements, np.float32) for _ in range(3))
        return cls(published=published, residual=residual, momentum=momentum)

    def put(self, start: int, part: FragmentState) -> None:
        """Copies the state of a range into an `empty` state."""
        for name in part.extra.keys() - self.extra.keys():
            self.extra[name] = np.zeros_like(self.momentum)
        for name, vector in part.all_named().items():
            self.all_named()[name][start : start + len(vector)] = vector

    @classmethod
    def from_named(cls, vectors: dict[str, Floats], *, is_fresh: bool = False) -> FragmentState:
        """Undoes `all_named`. Raises KeyError if one of the three vectors is missing."""
        extra = dict(vectors)
        named: dict[str, Any] = {x: extra.pop(x) for x in ("published", "residual", "momentum")}
        return cls(**named, extra=extra, is_fresh=is_fresh)

    def within(self, start: int, stop: int) -> FragmentState:
        """Returns the state of a range, without a copy."""
        vectors = {name: x[start:stop] for name, x in self.all_named().items()}
        return FragmentState.from_named(vectors, is_fresh=self.is_fresh)

    def read_only(self) -> FragmentState:
        """Returns a view that refuses writes."""
        view = self.within(0, len(self.published))
        for vector in view.all_named().values():
            vector.flags.writeable = False
        return view

    def stopped(self, before: FragmentState, spans: Sequence[slice]) -> FragmentState:
        """Returns this state with the published copy of ``before`` in ``spans``, and all else zero.

        The result is this very state if that changes nothing.
        """
        published, *others = self.all_named().values()
        if all(
            np.array_equal(published[span], before.published[span])
            and not any(vector[span].any() for vector in others)
            for span in spans
        ):
            return self
        state = FragmentState.empty(len(published))
        state.put(0, self)
        for span in spans:
            for vector in state.all_named().values():
                vector[span] = 0
            state.published[span] = before.published[span]
        return state

    def named(self) -> dict[str, Floats]:
        """Returns the three vectors that every state has, by name."""
        return {"published": self.published, "residual": self.residual, "momentum": self.momentum}

    def all_named(self) -> dict[str, Floats]:
        """Like `named`, with the `extra` vectors."""
        return self.named() | self.extra

    def essential(self) -> dict[str, Floats]:
        """Like `all_named`, but only the published copy if the state is fresh."""
        return {"published": self.published} if self.is_fresh else self.all_named()

    def problem(self) -> str | None:
        """Returns what is wrong with dtypes and shapes, or None."""
        for name, vector in self.all_named().items():
            if vector.dtype != np.float32:
                return f"{name} is {vector.dtype}, not float32"
            if vector.ndim != 1 or vector.shape != self.published.shape:
                return f"{name} has shape {vector.shape}, expected one common length"
        return None

    def digest(self, kind: DigestKind = DigestKind.XXH3) -> bytes:
        """Returns the digest of the published copy. The first call for a kind reads all of it."""
        if kind not in self.digests:
            self.digests[kind] = (
                digest_of_slabs([self.slab_digests()])
                if kind is DigestKind.XXH3
                else copy_digest(bytes_of(self.published), kind)
            )
        return self.digests[kind]

    def slab_digests(self) -> bytes:
        """Returns the digests of the published copy's slabs, one after the other."""
        if not self.slabs:
            self.slabs[:] = slab_digests(bytes_of(self.published))
        return b"".join(self.slabs)

    def is_version(self, version: Version) -> bool:
        """Whether the published copy has the digest of a version; may take as long as `digest`."""
        return self.digest(DigestKind.of(version.digest)) == version.digest
