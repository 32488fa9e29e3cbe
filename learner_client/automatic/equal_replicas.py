"""Stops an island whose plain tensors are shards, although it treats them as replicas.

An island assumes that a tensor without a declared sharding is equal on all ranks. If the script has
sharded that tensor by hand, the run's updates would overwrite all its shards with the same values.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from decoupled_diloco.errors import Reason
from learner_client.automatic.bases import IslandGuess, ReplicaComparison


class EqualReplicas(IslandGuess):
    """Compares the replicas of all ranks, and withholds the pushes of a step that it may refuse."""

    name = "equal_replicas"
    _check: ReplicaComparison | None = None
    _is_joined = False

    def attach_island(self, compare_replicas: Callable[[], ReplicaComparison]) -> None:
        """Notes which replicas begin with different weights, which the join then overwrites."""
        self._check = compare_replicas()

    def on_join(self) -> None:
        """Prepares to watch the first step."""
        self._is_joined = True
        self.after_call()

    def after_call(self) -> None:
        """Samples the weights with which the next step begins."""
        if self._check is not None and self._is_joined:
            self._check.look_ahead()

    def describe_step(self) -> object:
        """Returns this rank's samples, if a comparison is due."""
        return None if self._check is None else self._check.after_step()

    def judge_step(self, descriptions: Sequence[Any]) -> None:
        """Compares the ranks' samples. While that is undecided, the step is not sent to the run."""
        check = self._check
        session = self.script.session
        assert check is not None, "in an island"
        assert session is not None, "on rank 0"
        with self.name_in_errors():
            message = check.judge(descriptions)
        if message:
            self.warn(Reason.STATE_NOT_MERGED, message)
        if check.is_undecided:
            session.withhold_step()

    def on_leave(self) -> None:
        """Removes the hooks on the model."""
        self._is_joined = False
        if self._check is not None:
            self._check.close()
