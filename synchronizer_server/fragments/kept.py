"""Keeps the published copies that readers still need, after later rounds have replaced them."""

import asyncio
import logging
import shutil
import tempfile
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

from decoupled_diloco.kernels import Floats, bytes_of
from decoupled_diloco.rpc.wire import version_from
from decoupled_diloco.v1.synchronizer_pb2 import RangeRequest
from decoupled_diloco.values.versions import Version
from synchronizer_server.fragments.updates import Update, UpdateHistory
from synchronizer_server.runner import Runner

logger = logging.getLogger(__name__)

FragmentVersion = tuple[int, Version]

_MIN_FILED_BYTES: Final = 1 << 22
_ROOM_FACTOR: Final = 16
"""A copy moves to disk only if this many would fit, which leaves room for the next checkpoints."""


class KeptCopies:
    """The copies that one process keeps for the leader's `Cuts`.

    A copy costs nothing while it is current. Once it is replaced, it moves into a nameless file,
    which disappears with its last reference or with the process.

    Args:
        history: the current versions.
        folder: the location of the files; None keeps all copies in memory.
        runner: writes the files, and runs nothing that a round waits for.
    """

    def __init__(self, history: UpdateHistory, folder: Path | None, runner: Runner) -> None:
        self._history = history
        self._folder = folder
        self._runner = runner
        self._copies: dict[FragmentVersion, Floats] = {}
        self._filed: set[FragmentVersion] = set()

    def keep_only(self, versions: Iterable[FragmentVersion]) -> None:
        """Keeps these versions and frees all others.

        Call it regularly, so that replaced versions move to disk. A version can only be kept if it
        is still current the first time that it is listed.
        """
        wanted = set(versions)
        current = wanted & set(enumerate(self._history.versions()))
        self._copies = {key: copy for key, copy in self._copies.items() if key in wanted}
        self._copies |= {key: self._history.published(key[0]) for key in current}
        self._filed &= wanted
        for key in self._copies.keys() - current - self._filed:
            self._file(key)

    def update_for(self, wanted: RangeRequest) -> Update | None:
        """Returns the whole copy for a reader of a cut, unless the history can serve it."""
        if not wanted.is_of_cut:
            return None
        fragment = wanted.fragment
        result = version_from(wanted.result)
        if (copy := self._copies.get((fragment, result))) is None:
            return None
        held = version_from(wanted.held) if wanted.HasField("held") else None
        if any(update.result == result for update in self._history.plan(fragment, held)):
            return None
        return Update.full(fragment, result, copy)

    def _file(self, key: FragmentVersion) -> None:
        def replace(writing: asyncio.Future[Floats]) -> None:
            if key in self._copies and not writing.cancelled():
                self._copies[key] = writing.result()

        self._filed.add(key)
        copy = self._copies[key]
        if self._folder is not None and copy.nbytes >= _MIN_FILED_BYTES:
            self._runner.submit(partial(_in_file, copy, self._folder)).add_done_callback(replace)


def _in_file(copy: Floats, folder: Path) -> Floats:
    """Returns the same values mapped from a file, or the copy itself if none can be written."""
    try:
        if shutil.disk_usage(folder).free < _ROOM_FACTOR * copy.nbytes:
            return copy
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(bytes_of(copy))
            file.flush()
            return np.memmap(file, np.float32, "r")
    except OSError as error:
        logger.warning("keeping a fragment for a reader in memory, not in %s: %s", folder, error)
        return copy
