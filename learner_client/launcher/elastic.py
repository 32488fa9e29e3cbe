"""Lets an island train on without a lost node, as the setting ``min_nodes`` asks.

torchrun's elastic rendezvous decides which nodes take part, and restarts the ranks when a further
one arrives. It does not restart them after a failure, because it cannot tell a lost node from a
broken script, and never notices a silent one. The island ends as one instead, as any other does,
and each launcher that is not at fault starts torchrun again.

The first node hosts the rendezvous and has rank 0, so the others wait for it.

Every arrival and every failure restarts the whole island. A further node that fails soon after it
began therefore stays away at its next start, for a time that doubles with each failure. After a
repair, delete its file ``.LEARNER_ID.NODE_RANK.pause``, which lies with checkpoints on a disk, or
else in the run directory.
"""

import logging
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from time import monotonic, sleep, time
from typing import Final

from decoupled_diloco.errors import (
    EXIT_OK,
    EXIT_RETRY,
    EXIT_TERMINATED,
    EXIT_TOLD_TO_LEAVE,
    conflict,
    invalid,
)
from decoupled_diloco.rpc.channel import Address, parse_address
from learner_client.config.environment import MAX_NODES_VARIABLE
from learner_client.config.settings import LearnerSettings, split_command
from learner_client.launcher.environment import TORCHRUN_PORT
from learner_client.transport.run_info import wait_for_settings

logger = logging.getLogger(__name__)

_OUR_FLAGS: Final = re.compile(
    r"--(nnodes|standalone|max[-_]restarts|local[-_]addr|rdzv[-_]\w+)(?![-\w])"
)

_INTERRUPTED: Final = frozenset({EXIT_RETRY, EXIT_TERMINATED})
_SOUND_S: Final = 600.0
"""A node whose command has run for this long is not broken, even if it fails then."""
_FIRST_PAUSE_S: Final = 60.0
_PRESUMED_PAUSE_S: Final = 15.0
"""It counts from the start, so that a node which is lost once or twice hardly waits."""
_LONGEST_PAUSE_S: Final = 3600.0
_LAST_CALL_S: Final = 5
"""How long an island that has lost a node waits for it. One that comes later is taken back too."""


class ElasticNode:
    """One node of an island whose size may change.

    Args:
        settings: with ``min_nodes`` and a command.
        environ: has torchrun's variables for the island's full size.

    Attributes:
        is_first: whether this node hosts the rendezvous.
        variables: replace those variables for the next run of the command.

    Raises:
        UsageError: CONFIG_INVALID or CONFIG_CONFLICT if the variables or the command do not fit.
    """

    def __init__(self, settings: LearnerSettings, environ: Mapping[str, str]) -> None:
        self._settings = settings
        self._trained_at = monotonic()
        self._last_pause_s = 0.0
        count, index, address = _read_nodes(environ)
        if settings.min_nodes > count:
            raise conflict(
                f"min_nodes is {settings.min_nodes}, but PET_NNODES is only {count}; lower it"
            )
        if flag := _OUR_FLAGS.search(" ".join(split_command(settings.command))):
            raise conflict(
                f"with min_nodes, the launcher configures torchrun's rendezvous; leave {flag[0]} "
                "out of the command"
            )
        self.is_first = index == 0
        is_optional = not self.is_first and settings.min_nodes < count
        # A new pod has a new run directory, but the same checkpoints.
        shared = settings.checkpoints
        folder = shared if isinstance(shared, Path) else settings.run_dir
        self._pause_file = folder / f".{settings.learner_id}.{index}.pause" if is_optional else None
        options = (environ.get("PET_RDZV_CONF"), f"is_host={int(self.is_first)}")
        self.variables = {
            MAX_NODES_VARIABLE: str(count),
            "PET_NNODES": f"{settings.min_nodes}:{count}",
            "PET_STANDALONE": "0",
            "PET_MAX_RESTARTS": "0",
            "PET_RDZV_BACKEND": "c10d",
            "PET_RDZV_ENDPOINT": str(address),
            "PET_RDZV_CONF": ",".join(filter(None, options)),
            # torchrun numbers the nodes in the order of these names, and dials only the first.
            "PET_LOCAL_ADDR": address.host + ("" if self.is_first else f"+{index:06}"),
            # In a store that outlives them, new ranks would find the addresses of the old ones.
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
        }

    def check_run(self) -> None:
        """Waits for the synchronizer, and checks that the run suits an island that changes.

        Raises:
            UsageError: CONFIG_CONFLICT if the run does not lease its data.
            DilocoError: as `wait_for_settings`.
        """
        settings = self._settings
        run = wait_for_settings(
            settings.address, timeout_s=settings.join_timeout_s, security=settings.security()
        )
        if run.data_mode != "leases":
            raise conflict(
                f"min_nodes needs a run that leases its data, but run {run.run_id} has fixed data "
                "shards, of which an island would repeat and skip samples when its size changes; "
                "begin a run without --data-mode shards, or leave min_nodes out"
            )
        if settings.checkpoints is None:
            logger.warning(
                "checkpoints is not set, so the island may lose its optimizer state when its size "
                "changes; set DILOCO_CHECKPOINTS to a folder or URL that all its nodes share"
            )

    def wait_out_failures(self) -> None:
        """Keeps this node away from the island for the rest of its pause, if it has one."""
        pause_s, failed_at = self._read_pause()
        if (left_s := min(failed_at + pause_s - time(), pause_s)) > 0:
            logger.warning(
                "this node failed soon after its last start, so the island trains "
                "without it for %.0f s more; once it is repaired, delete %s and restart it",
                left_s,
                self._pause_file,
            )
            sleep(left_s)
            self._trained_at = monotonic()

    def record_start(self) -> None:
        """Presumes a failure until `record_end`, because a launcher may die with its node."""
        pause_s, failed_at = self._read_pause()
        self._last_pause_s = pause_s if time() < failed_at + pause_s + _SOUND_S else 0.0
        self._write_pause(2 * self._last_pause_s or _PRESUMED_PAUSE_S, time())

    def record_end(self, code: int, *, lasted_s: float) -> None:
        """Lengthens, keeps or clears the pause, given the verdict on this node's own command."""
        if lasted_s >= _SOUND_S or code in {EXIT_OK, EXIT_TOLD_TO_LEAVE}:
            self._write_pause(0.0, 0.0)
        elif code in _INTERRUPTED:
            self._write_pause(self._last_pause_s, time() - self._last_pause_s)
        else:
            self._write_pause(max(2 * self._last_pause_s, _FIRST_PAUSE_S), time())

    def _write_pause(self, pause_s: float, since: float) -> None:
        if self._pause_file is None:
            return
        with suppress(OSError):  # Without the file, the node merely returns at once.
            if pause_s:
                self._pause_file.parent.mkdir(parents=True, exist_ok=True)
                self._pause_file.write_text(f"{min(pause_s, _LONGEST_PAUSE_S)} {since}\n")
            else:
                self._pause_file.unlink()

    def _read_pause(self) -> tuple[float, float]:
        """Returns the length of the last pause and the wall-clock time at which it began."""
        if self._pause_file is not None:
            with suppress(OSError, ValueError):
                pause_s, failed_at = map(float, self._pause_file.read_text().split())
                return pause_s, failed_at
        return 0.0, 0.0

    def should_restart(self, code: int, *, has_trained: bool) -> bool:
        """Whether to run the command again, although this node was not asked to stop.

        Args:
            code: the exit code on which the island's launchers have agreed.
            has_trained: whether the command was part of an island that worked.
        """
        if code not in _INTERRUPTED:
            return False
        if has_trained:
            self._trained_at = monotonic()
        if (idle_s := monotonic() - self._trained_at) > self._settings.join_timeout_s:
            logger.error(
                "this node has not trained for %.0f s, and gives up; its island needs the first "
                "node, and %d in all",
                idle_s,
                self._settings.min_nodes,
            )
            return False
        logger.warning("the island was interrupted, and starts again on the nodes that are there")
        if "last_call_timeout" not in self.variables["PET_RDZV_CONF"]:
            self.variables["PET_RDZV_CONF"] += f",last_call_timeout={_LAST_CALL_S}"
        return True


def _read_nodes(environ: Mapping[str, str]) -> tuple[int, int, Address]:
    """Returns the island's full number of nodes, this node's index, and the first one's address."""
    count = environ.get("PET_NNODES", "")
    index = environ.get("PET_NODE_RANK", "")
    host = environ.get("PET_MASTER_ADDR", "").strip("[]")
    port = environ.get("PET_MASTER_PORT") or TORCHRUN_PORT
    if not (host and all(x.isdecimal() for x in (count, index, port)) and int(index) < int(count)):
        raise invalid(
            f"min_nodes needs the island's nodes, but this is node {index!r} of {count!r}, which "
            f"meet at {host!r} on port {port!r}; set PET_NNODES to their full number, "
            "PET_NODE_RANK to 0, 1 and so on, and PET_MASTER_ADDR to the name of node 0"
        )
    return int(count), int(index), parse_address(str(Address(host, int(port))))
