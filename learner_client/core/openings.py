"""Hashes a process's first batches into its *opening*, by which the leader notices repeats."""

import hashlib
from typing import Final

from decoupled_diloco.values.fingerprints import Opening

OPENING_STEPS: Final = 12
_MIN_DISTINCT: Final = 4
"""With fewer different batches, openings could match by chance, or the batches be dummies."""


class OpeningRecorder:
    """Collects the first fingerprints, then watches for one of them to come again.

    Args:
        local_step: the learner's local step when the process began.

    Attributes:
        opening: None until it is complete. It stays None if the batches hardly vary.
        is_done: whether further fingerprints can change nothing.
    """

    def __init__(self, local_step: int) -> None:
        self.opening: Opening | None = None
        self.is_done = False
        self._local_step = local_step
        self._first: list[int] = []

    def observe(self, fingerprint: int) -> None:
        """Records the fingerprint of the next inner step."""
        if self.is_done:
            return
        if self.opening is not None:
            if fingerprint in self._first:
                self.opening = self.opening._replace(recurs=True)
                self.is_done = True
            return
        self._first.append(fingerprint)
        if len(self._first) < OPENING_STEPS:
            return
        num_distinct = len(set(self._first))
        self.is_done = num_distinct < OPENING_STEPS
        if num_distinct >= _MIN_DISTINCT:
            digest = int.from_bytes(hashlib.sha256(str(self._first).encode()).digest()[:7])
            self.opening = Opening(digest, self._local_step, recurs=self.is_done)
