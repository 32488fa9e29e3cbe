"""Allocates large arrays from recycled memory.

The first write to a new page costs several times as much as the arithmetic on it, and ``malloc``
returns large blocks to the system when they are freed. An array from `empty` instead passes its
pages on to a later array, once nothing refers to it any more.

An array is *private* if no code outside this project ever refers to it. A fork that will not use
this project's objects can give up such arrays; see `discard_private`.
"""

import contextlib
import mmap
import threading
import weakref
from collections import deque
from typing import Final

import numpy as np
from numpy.typing import NDArray

_MIN_BYTES: Final = 1 << 20
"""Smaller arrays come from ``malloc``, which recycles them itself."""

_MIN_IDLE_BYTES: Final = 64 << 20
_IDLE_SHARE: Final = 1 / 6
"""Idle memory is bounded by this share of the memory in use, or by `_MIN_IDLE_BYTES`."""

_MAX_IDLE_SHARE: Final = 1 / 3
"""The bound rises to this share if released memory is needed again. That happens in a run with few
fragments, whose rounds in flight take a larger share."""

_REMEMBERED_RELEASES: Final = 8

_PRIVATE: Final = weakref.WeakSet[mmap.mmap]()
"""The mappings that are idle or hold a private array."""


class Pool:
    """Recycles anonymous memory mappings. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Finalizers run in any thread at any time, even under the lock, so they only append here.
        self._freed: deque[mmap.mmap] = deque()
        self._idle: list[mmap.mmap] = []
        self._released_sizes: deque[int] = deque(maxlen=_REMEMBERED_RELEASES)
        self._used_bytes = self._missed_bytes = 0

    def take(self, num_bytes: int, *, is_private: bool = False) -> NDArray[np.uint8]:
        """Returns an uninitialized array of bytes."""
        with self._lock:
            self._collect()
            mapping = self._reuse(num_bytes) or self._allocate(num_bytes)
            self._used_bytes += len(mapping)
            self._trim()
        if is_private:
            _PRIVATE.add(mapping)
        else:
            _PRIVATE.discard(mapping)
        array = np.frombuffer(mapping, dtype=np.uint8, count=num_bytes)
        weakref.finalize(array, self._free, mapping).atexit = False
        return array

    def _free(self, mapping: mmap.mmap) -> None:
        _PRIVATE.add(mapping)
        self._freed.append(mapping)
        if self._lock.acquire(blocking=False):
            try:
                self._collect()
                self._trim()
            finally:
                self._lock.release()

    def _collect(self) -> None:
        while self._freed:
            self._idle.append(self._freed.popleft())
            self._used_bytes -= len(self._idle[-1])

    def _max_idle_bytes(self) -> float:
        wanted = _IDLE_SHARE * self._used_bytes + self._missed_bytes
        return max(_MIN_IDLE_BYTES, min(wanted, _MAX_IDLE_SHARE * self._used_bytes))

    def _trim(self) -> None:
        while sum(map(len, self._idle)) > self._max_idle_bytes():
            self._released_sizes.append(len(self._idle.pop(0)))

    def _allocate(self, num_bytes: int) -> mmap.mmap:
        if missed := next((x for x in self._released_sizes if _is_near(x, num_bytes)), 0):
            self._released_sizes.remove(missed)
            self._missed_bytes += missed
        return _new_mapping(num_bytes)

    def _reuse(self, num_bytes: int) -> mmap.mmap | None:
        """Takes an idle mapping that fits, or else resizes one of a similar size."""
        if fitting := [x for x in self._idle if num_bytes <= len(x) <= num_bytes * 9 // 8]:
            self._idle.remove(mapping := fitting[-1])  # the newest may still be in the cache
            return mapping
        if not (near := [x for x in self._idle if _is_near(len(x), num_bytes)]):
            return None
        self._idle.remove(mapping := min(near, key=lambda x: abs(len(x) - num_bytes)))
        try:
            mapping.resize(num_bytes)
        except BufferError, OSError, SystemError:  # still exported, or there is no mremap
            return None
        return mapping


def _is_near(size: int, num_bytes: int) -> bool:
    return num_bytes / 1.5 <= size <= 1.5 * num_bytes


def _new_mapping(num_bytes: int) -> mmap.mmap:
    mapping = mmap.mmap(-1, num_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with contextlib.suppress(AttributeError, OSError):  # only Linux has transparent huge pages
        mapping.madvise(mmap.MADV_HUGEPAGE)
    return mapping


_POOL: Final = Pool()


def empty[T: np.generic](
    num_elements: int, dtype: type[T], *, is_private: bool = False
) -> NDArray[T]:
    """Returns an uninitialized, writable vector, like ``numpy.empty``."""
    num_bytes = num_elements * np.dtype(dtype).itemsize
    if num_bytes < _MIN_BYTES:
        return np.empty(num_elements, dtype=dtype)
    return _POOL.take(num_bytes, is_private=is_private).view(dtype)


def zeros[T: np.generic](
    num_elements: int, dtype: type[T], *, is_private: bool = False
) -> NDArray[T]:
    """Returns a vector of zeros that takes memory only once written, and none after it is freed.

    ``numpy.zeros`` does neither where ``malloc`` is tuned to keep large blocks.
    """
    num_bytes = num_elements * np.dtype(dtype).itemsize
    if num_bytes < _MIN_BYTES:
        return np.zeros(num_elements, dtype=dtype)
    mapping = _new_mapping(num_bytes)
    if is_private:
        _PRIVATE.add(mapping)
    return np.frombuffer(mapping, dtype=dtype)


def discard_private() -> None:
    """Frees the pages of all private arrays and of idle memory. For a new fork, in its only thread.

    The arrays stay valid, but their values are lost. The parent's are not affected.
    """
    for mapping in _PRIVATE:
        with contextlib.suppress(AttributeError, OSError):  # e.g. memory that a driver has pinned
            mapping.madvise(mmap.MADV_DONTNEED)
