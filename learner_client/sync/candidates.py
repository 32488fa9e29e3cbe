"""Finds weights that a joining learner has already, so that it need not download them.

A *candidate* is a fragment's published copy in the restored checkpoint, or else its weights in the
model. When the learner asks for updates, it sends each candidate's digest as a ``Version.guess``.
If the leader knows that digest, it sends only the later updates, and otherwise the whole fragment.
A wrong candidate therefore costs only the time to read it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial

from decoupled_diloco.layout import Fragment
from decoupled_diloco.values.versions import Version
from learner_client.model.handles import Published
from learner_client.sync.link import LearnerLink


class Candidates:
    """Reads each candidate once, and keeps it until the fragment's first update.

    Args:
        link: the learner's connection and shared state.
        saved_copy: returns a fragment's published copy from the checkpoint, if any. It blocks.

    Attributes:
        by_fragment: each candidate's version, which has only a digest, and its values.
    """

    def __init__(
        self, link: LearnerLink, saved_copy: Callable[[Fragment], Published | None]
    ) -> None:
        self._link = link
        self._saved_copy = saved_copy
        # A read goes on in its thread after a lost connection, and the next connection asks again.
        self._reading = threading.Lock()
        self.by_fragment: dict[int, tuple[Version, Published]] = {}

    async def read(self, fragment: Fragment) -> Published:
        """Returns the values of a fragment's candidate. The model must not be training."""
        return await self._link.runtime.offload(partial(self._read_once, fragment))

    def find_matching(self, fragment: int, version: Version) -> Published | None:
        """Returns the values of a fragment's candidate, if they have the digest of ``version``."""
        candidate, values = self.by_fragment.get(fragment, (None, None))
        return values if candidate == Version.guess(version.digest) else None

    def drop(self, fragment: int) -> None:
        """Frees a fragment's candidate, if there is one."""
        self.by_fragment.pop(fragment, None)

    def _read_once(self, fragment: Fragment) -> Published:
        carrier = self._link.carrier
        connection = self._link.exchange.connection
        with self._reading:
            if fragment.index not in self.by_fragment:
                if (values := self._saved_copy(fragment)) is None:
                    values = connection.errands.call(partial(carrier.read, fragment))
                digest = carrier.digest(fragment, values)
                self.by_fragment[fragment.index] = Version.guess(digest), values
                # Keeps the join from timing out.
                connection.join_progress.reach("candidate", fragment.index)
            _, candidate_values = self.by_fragment[fragment.index]
            return candidate_values
