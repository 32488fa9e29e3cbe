"""`diloco-synchronizer`, with a leader that flattens every round however long that takes.

A benchmark's inner steps take no time, so the usual leader would find its hub too small.
"""

from unittest import mock

from synchronizer_server.capacity.flattening import FlatteningBudget
from synchronizer_server.cli import main

_SKIPS = (
    "synchronizer_server.capacity.flattening.FlatteningBudget.skips"
    if hasattr(FlatteningBudget, "skips")
    else "synchronizer_server.leader.flattening.Flattening.skips"
)
"""This module also runs on release 0.8.0, in which the budget decides."""

if __name__ == "__main__":
    with mock.patch(_SKIPS, return_value=False):
        main()
