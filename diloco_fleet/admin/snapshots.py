"""Requests snapshots from the leader and waits for them."""

import threading
import time
from collections.abc import Callable
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.admin.operator_client import CommandWait, OperatorClient

_POLL_S: Final = 0.2
_BEGIN_S: Final = 10.0
_SHOW_S: Final = 15.0


def wait_for_snapshot(
    client: OperatorClient, name: str, timeout_s: float | None, show: Callable[[str], None]
) -> admin_pb2.SnapshotStatus:
    """Waits until a snapshot completes or fails; returns the latest snapshot's status."""
    step = SnapshotName.parse(name).global_step
    first = f"saving a snapshot of global step {step}, under the name {name}"
    waiting = CommandWait(client, timeout_s, show, first, subject="snapshot ")
    num_copied = 0
    shown_at = time.monotonic()
    while True:
        status = client.status()
        snapshot = status.snapshot
        if snapshot.last and SnapshotName.parse(snapshot.last) >= SnapshotName.parse(name):
            return snapshot
        if snapshot.pending != name:
            raise DilocoError(
                Reason.SNAPSHOT_FAILED,
                f"snapshot {name} was abandoned: the synchronizer has changed; take another one",
            )
        # The leader itself leaves out a learner whose checkpoint stands still.
        if snapshot.awaited or snapshot.num_files_copied > num_copied:
            waiting.record_advance()
        if snapshot.num_files_copied > num_copied and time.monotonic() > shown_at + _SHOW_S:
            show(f"{snapshot.num_files_copied} files of the model are written")
            shown_at = time.monotonic()
        num_copied = snapshot.num_files_copied
        waiting.report_progress(
            f"snapshot {name} did not complete within {waiting.limit_s:g} s; it continues in the "
            "background, see `diloco status`",
            status,
        )
        time.sleep(_POLL_S)


def describe_snapshot(name: str, snapshot: admin_pb2.SnapshotStatus) -> str:
    """Describes the result of a snapshot.

    Raises:
        DilocoError: SNAPSHOT_FAILED.
    """
    if snapshot.last != name:
        return f"snapshot {name} is over; the newest complete one is {snapshot.complete}"
    if snapshot.failure:
        raise DilocoError(Reason.SNAPSHOT_FAILED, f"snapshot {name} failed: {snapshot.failure}")
    included = ", ".join(snapshot.participants) or "the synchronizer's state alone"
    lines = [f"snapshot {name} is complete and includes {included}"]
    lines += [f"left out: {k}: {v}" for k, v in sorted(snapshot.left_out.items())]
    return "\n".join(lines)


class FinalSnapshot:
    """Takes the snapshot of a run's final model, for branches. A failure is only shown.

    Args:
        address: where the synchronizers listen, separated by commas.
        warn: shows a message. It is called from `poll`.
    """

    def __init__(self, address: str, warn: Callable[[str], None]) -> None:
        self._address = address
        self._warn = warn
        self._messages: list[str] = []
        self._thread = threading.Thread(target=self._take, name="final-snapshot", daemon=True)

    def poll(self) -> bool:
        """Returns whether the attempt is over, without blocking. The first call begins it."""
        if self._thread.ident is None:
            self._thread.start()
        is_over = not self._thread.is_alive()
        while self._messages:
            self._warn(self._messages.pop(0))
        return is_over

    def _take(self) -> None:
        show = self._messages.append
        try:
            with OperatorClient(self._address) as client:
                status = client.status()
                if status.snapshot.pending:  # The next one cannot begin before that has ended.
                    wait_for_snapshot(client, status.snapshot.pending, None, lambda _: None)
                if status.global_step:
                    name = client.take_snapshot(timeout_s=_BEGIN_S, show=show)
                    describe_snapshot(name, wait_for_snapshot(client, name, None, show))
        except DilocoError as error:
            show(f"the final model is in the store, but has no snapshot: {error.message}")
