"""Finds values at the site that may be published copies, so that a join need not download them.

A *guess* is a fragment's published copy in the restored checkpoint, or else its weights in the
model. The watch states its digest. If the leader knows that digest, only later updates follow, and
otherwise the whole fragment does. A wrong guess therefore costs only the time to read it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial

from decoupled_diloco.layout import Fragment
from decoupled_diloco.values.versions import Version
from learner_client.model.handles import Published
from learner_client.sync.link import LearnerLink


class Guesses:
    """Reads each guess once, and keeps it until the fragment's first update.

    Args:
        link: the learner's connection and shared state.
        saved_copy: returns a fragment's published copy from the checkpoint, if any. It blocks.

    Attributes:
        made: the guesses by fragment.
    """

    def __init__(
        self, link: LearnerLink, saved_copy: Callable[[Fragment], Published | None]
    ) -> None:
        self._link = link
        self._saved_copy = saved_copy
        self._reading = threading.Lock()  # A read outlasts the session that is lost during it.
        self.made: dict[int, tuple[Version, Published]] = {}

    async def make(self, fragment: Fragment) -> Published:
        """Returns the values of a fragment's guess. The model must not be training."""
        return await self._link.runtime.offload(partial(self._read, fragment))

    def matching(self, fragment: int, version: Version) -> Published | None:
        """Returns the values of a fragment's guess, if they are those of a published version."""
        guess, values = self.made.get(fragment, (None, None))
        return values if guess == Version.guess(version.digest) else None

    def drop(self, fragment: int) -> None:
        """Frees a fragment's guess, if there is one."""
        self.made.pop(fragment, None)

    def _read(self, fragment: Fragment) -> Published:
        carrier = self._link.carrier
        with self._reading:
            if fragment.index not in self.made:
                if (values := self._saved_copy(fragment)) is None:
                    values = carrier.read(fragment)
                self.made[fragment.index] = Version.guess(carrier.digest(fragment, values)), values
                self._link.exchange.join_progress.reach("guess", fragment.index)
            return self.made[fragment.index][1]
