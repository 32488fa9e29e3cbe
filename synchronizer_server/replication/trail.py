"""Keeps the log entries that a standby still lacks, although checkpoints have replaced them.

A standby can catch up only if it gets each missed round as a log entry. A whole fragment is as
large as about twelve entries, and the leader writes further checkpoints while that fragment crosses
the link.
"""

from __future__ import annotations

from collections import defaultdict, deque

from decoupled_diloco.storage.fragment_log import FileId
from synchronizer_server.fragments.commits import Persisted
from synchronizer_server.store.log_policy import max_catch_up_bytes
from synchronizer_server.store.logs import KeptEntry


class LogTrail:
    """The newest log entries of each fragment, without gaps.

    They stay on disk, where they take at most as much room as the fragment's state.
    """

    def __init__(self) -> None:
        self._entries: defaultdict[int, deque[KeptEntry]] = defaultdict(deque)

    def add(self, persisted: Persisted, acked: int) -> None:
        """Adds a record's entries, and releases all entries up to the global step ``acked``."""
        added = {x.file.fragment: x for x in persisted.cut.added}
        for fragment, state in persisted.fragments.items():
            entries = self._entries[fragment]
            if fragment not in added or fragment not in persisted.entries:
                entries.clear()  # No entry leads to this version, as after a rollback.
                continue
            entries.append(added[fragment])
            most = max_catch_up_bytes(state) // len(persisted.entries[fragment].step.gradient)
            while entries and (len(entries) > most or entries[0].file.global_step <= acked):
                entries.popleft()

    def copy(self) -> LogTrail:
        """Returns a trail that keeps the present entries for as long as it lives."""
        copied = LogTrail()
        copied._entries.update((p, x.copy()) for p, x in self._entries.items())
        return copied

    def files(self, fragment: int) -> list[FileId]:
        """Returns the entries of a fragment, oldest first."""
        return [x.file for x in self._entries[fragment]]
