"""`diloco-synchronizer`, with a leader that flattens every round however long that takes.

A benchmark's inner steps take no time, so the usual leader would find its hub too small.
"""

from __future__ import annotations

from unittest import mock

from synchronizer_server.cli import main
from synchronizer_server.leader.flattening import Flattening

if __name__ == "__main__":
    with mock.patch.object(Flattening, "skips", return_value=False):
        main()
