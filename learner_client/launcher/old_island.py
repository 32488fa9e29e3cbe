"""Holds a replacement machine back while the island that has lost its predecessor still ends.

Its torchrun would join that island's rendezvous, and its ranks would then wait for the old ones
until their process group times out.
"""

import contextlib
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from datetime import timedelta
from typing import Final

import click

from learner_client.config.environment import LINKED_KEY
from learner_client.launcher.environment import TORCHRUN_PORT

_TIMEOUT_S: Final = 5.0
_POLL_S: Final = 1.0


def wait_for_old_island(environ: Mapping[str, str]) -> None:
    """Returns once the rendezvous in torchrun's variables is not that of a running island."""
    host = environ.get("PET_MASTER_ADDR")
    port = environ.get("PET_MASTER_PORT", TORCHRUN_PORT)
    if not host or environ.get("PET_NODE_RANK", "0") == "0":
        return
    with contextlib.suppress(OSError, ValueError):  # Usually nothing listens yet.
        socket.create_connection((host, int(port)), _TIMEOUT_S).close()
        # A process of its own, so that the launcher does not keep torch in memory.
        command = [sys.executable, "-m", __name__, host, port]
        subprocess.run(command, stderr=subprocess.DEVNULL, check=False)


def _wait(host: str, port: int) -> None:
    """Ends with the store's error once the old torchrun has gone."""
    import torch.distributed as dist  # noqa: PLC0415 - not in the launcher itself

    timeout = timedelta(seconds=_TIMEOUT_S)
    store = dist.TCPStore(host, port, timeout=timeout)  # type: ignore[attr-defined]
    if marks := [x for x in store.list_keys() if x.endswith(LINKED_KEY)]:
        click.echo(f"waiting until the earlier island at {host}:{port} has ended")
        while store.check(marks):
            time.sleep(_POLL_S)


if __name__ == "__main__":
    _wait(sys.argv[1], int(sys.argv[2]))
