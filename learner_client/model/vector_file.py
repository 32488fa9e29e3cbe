"""Keeps published copies in a temporary file, so that a model need not fit into memory."""

import logging
import shutil
import tempfile
import threading
import weakref
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np
import torch

from decoupled_diloco import memory
from decoupled_diloco.files import make_private_folder, storage_errors
from decoupled_diloco.kernels import Floats, bytes_of

_LOG = logging.getLogger(__name__)

MIN_FILED_BYTES: Final = 1 << 28
"""An observer keeps a smaller model in memory."""

_ELEMENT_BYTES: Final = 4


class VectorFile:
    """A nameless file of fp32 vectors, which any thread may use.

    A vector never changes. Its space is reused once nothing refers to it. The file disappears with
    `close`, with its last reference or with the process. Disk errors are raised as DISK_FULL or
    STORAGE_FAILED.

    Args:
        folder: an existing directory; ``TMPDIR`` by default.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder or Path(tempfile.gettempdir())
        with storage_errors(self._folder, "writing"):
            self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115
        # Closing the raw file does not retry a write that has failed.
        self.close = weakref.finalize(self, self._file.raw.close)
        self._lock = threading.Lock()
        self._free: defaultdict[int, list[int]] = defaultdict(list)
        self._end = 0

    def add(self, vector: Floats) -> FiledVector:
        """Writes a contiguous vector, fp32 [n]."""
        with self._lock, storage_errors(self._folder, "writing"):
            free = self._free[len(vector)]
            start = free.pop() if free else self._end
            self._end = max(self._end, start + len(vector))
            self._file.seek(_ELEMENT_BYTES * start)
            self._file.write(bytes_of(vector))
            self._file.flush()
        filed = FiledVector(self, start, len(vector))
        weakref.finalize(filed, free.append, start)
        return filed

    def read(self, start: int, num_elements: int) -> torch.Tensor:
        """Returns a range of the file as a new tensor, fp32 [num_elements]."""
        vector = memory.empty(num_elements, np.float32)
        with self._lock, storage_errors(self._folder, "reading"):
            self._file.seek(_ELEMENT_BYTES * start)
            self._file.readinto(bytes_of(vector))
        return torch.from_numpy(vector)


@dataclass(frozen=True)
class FiledVector:
    """The location of a vector in a `VectorFile`, in elements."""

    file: VectorFile
    start: int
    num_elements: int

    def __len__(self) -> int:
        return self.num_elements


Vector = torch.Tensor | FiledVector


def values_of(vector: Vector, offset: int = 0, num_elements: int | None = None) -> torch.Tensor:
    """Returns a range of a vector, by default all of it. The caller must not modify the result."""
    count = len(vector) - offset if num_elements is None else num_elements
    if isinstance(vector, FiledVector):
        return vector.file.read(vector.start + offset, count)
    return vector.narrow(0, offset, count)


def file_for_model(num_parameters: int, folder: Path | None) -> VectorFile | None:
    """Returns a file for an observer's copies, or None if they should stay in memory.

    The folder must have room for the last complete cut, the next one and an export.
    """
    num_bytes = _ELEMENT_BYTES * num_parameters
    if folder is None or num_bytes < MIN_FILED_BYTES:
        return None
    with storage_errors(folder, "creating"):
        make_private_folder(folder)
        if shutil.disk_usage(folder).free >= 3 * num_bytes:
            return VectorFile(folder)
    _LOG.warning(
        "%s has less than %.1f GB free; keeping the published model in memory",
        folder,
        3 * num_bytes / 1e9,
    )
    return None
