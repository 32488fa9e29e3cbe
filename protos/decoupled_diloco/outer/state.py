"""The three fp32 vectors of a fragment."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Self

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.kernels import Floats, bytes_of
from decoupled_diloco.values.versions import DigestKind, Version, copy_digest


@dataclass(frozen=True, kw_only=True, eq=False)
class FragmentState:
    """One version of a fragment at the synchronizer.

    A state never changes, so checkpoints, standbys and watchers share it without locks or copies.
    The next state reuses the memory of one that is no longer needed; see `decoupled_diloco.memory`.

    Attributes:
        published: published copy, fp32 [n]: what every learner that follows holds, bit for bit.
        residual: exact parameters minus published copy, fp32 [n]: what the codec still owes.
        momentum: buffer of the outer optimizer, fp32 [n].
        is_fresh: whether residual and momentum are known to be zero, and need not be stored.
        digests: the digests of the published copy that have been computed so far.
    """

    published: Floats
    residual: Floats
    momentum: Floats
    is_fresh: bool = False
    digests: dict[DigestKind, bytes] = field(default_factory=dict)

    @classmethod
    def seeded(cls, parameters: Floats) -> Self:
        """Returns the state with this published copy, which is not copied, and all else zero."""
        zeros = memory.zeros(len(parameters), np.float32)
        return cls(published=parameters, residual=zeros, momentum=zeros, is_fresh=True)

    def named(self) -> dict[str, Floats]:
        """Returns the vectors by name."""
        return {"published": self.published, "residual": self.residual, "momentum": self.momentum}

    def essential(self) -> dict[str, Floats]:
        """Like `named`, but only the published copy if the state is fresh."""
        return {"published": self.published} if self.is_fresh else self.named()

    def problem(self) -> str | None:
        """Returns what is wrong with dtypes and shapes, or None."""
        for name, vector in self.named().items():
            if vector.dtype != np.float32:
                return f"{name} is {vector.dtype}, not float32"
            if vector.ndim != 1 or vector.shape != self.published.shape:
                return f"{name} has shape {vector.shape}, expected one common length"
        return None

    def digest(self, kind: DigestKind = DigestKind.XXH3) -> bytes:
        """Returns the digest of the published copy. The first call for a kind reads all of it."""
        if kind not in self.digests:
            self.digests[kind] = copy_digest(bytes_of(self.published), kind)
        return self.digests[kind]

    def is_version(self, version: Version) -> bool:
        """Whether the published copy has the digest of a version; may take as long as `digest`."""
        return self.digest(DigestKind.of(version.digest)) == version.digest
