"""A synchronizer in a process of its own."""

import contextlib
import re
from pathlib import Path

import grpc

from benchmarks.harness.process import SYNCHRONIZER, Process

FLAGS = ("--recipe=fast", "--num-fragments=4", "--num-learners=1", "--no-grace", "--drain-s=0.2")


class Served(Process):
    """A synchronizer started with the command line."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path, *flags: str) -> None:
        place = "--address", "127.0.0.1:0", "--store", directory / "store"
        stem = directory / f"synchronizer-{len(list(directory.iterdir()))}"
        super().__init__(stack, [*SYNCHRONIZER, "serve", *place, *FLAGS, *flags], stem)

    @property
    def port(self) -> int:
        pattern = r"serving run \S+ on port (\d+)"
        return int(self.wait_until(lambda: re.search(pattern, self.output()), "its port")[1])

    def channel(self) -> contextlib.AbstractContextManager[grpc.Channel]:
        return grpc.insecure_channel(f"127.0.0.1:{self.port}")
