"""Opens a data file, local or behind an fsspec URL, and decompresses it as it is read."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import re
import shutil
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import IO, Any, Final

import zstandard

from decoupled_diloco.errors import Reason, UsageError

_COMPRESSED_SUFFIXES: Final = frozenset({".gz", ".gzip", ".bz2", ".xz", ".zst", ".zstd"})
_BUFFER_BYTES: Final = 1 << 16
_HEAD_BYTES: Final = 1 << 16

OnBytes = Callable[[int], None]
"""Receives the number of stored bytes that were read since its last call."""


@dataclass(frozen=True, slots=True)
class DataFile:
    """A file to train on.

    Attributes:
        name: the path or URL for messages, without credentials.
        path: the path within ``filesystem``.
        size: stored bytes; 0 if a server does not report them.
        filesystem: an fsspec file system, or None for a local file.
    """

    name: str
    path: str
    size: int
    filesystem: Any = None

    @property
    def suffix(self) -> str:
        """The suffix in lower case, ignoring that of a compression."""
        path = PurePosixPath(self.name.lower())
        return (path.with_suffix("") if path.suffix in _COMPRESSED_SUFFIXES else path).suffix

    @property
    def identity(self) -> str:
        """Equal for two sources that lead to the same file."""
        if self.filesystem is None:
            return os.path.realpath(self.path)
        return f"{self.filesystem!r} {self.path}"

    @contextmanager
    def open(
        self,
        on_bytes: OnBytes | None = None,
        *,
        seekable: bool = False,
        block_bytes: int | None = None,
    ) -> Iterator[IO[bytes]]:
        """Yields the decompressed content.

        Args:
            on_bytes: reports progress.
            seekable: copy a remote or compressed file to a temporary file, for random access.
            block_bytes: size of a request to an object store; by default, many megabytes.

        Raises:
            UsageError: DATA_MISSING if a read fails, DATA_BINARY if the compression is damaged.
        """
        with ExitStack() as stack:
            with read_errors(self.name):
                stored = stack.enter_context(self._open_stored(block_bytes))
            counted = _Reader(stored, lambda: read_errors(self.name), on_bytes)
            stream: IO[bytes] = io.BufferedReader(counted, _BUFFER_BYTES)
            decompressed = _decompressor(stream)
            if decompressed is not None:
                stack.enter_context(decompressed)
                checked = _Reader(decompressed, lambda: _decompression_errors(self.name), None)
                stream = io.BufferedReader(checked, _BUFFER_BYTES)
            if seekable and (decompressed is not None or self.filesystem is not None):
                copy = stack.enter_context(tempfile.TemporaryFile())
                shutil.copyfileobj(stream, copy)
                copy.seek(0)
                stream = copy
            yield stream

    def head(self) -> bytes:
        """Returns the first 64 KiB of the decompressed content."""
        with self.open(block_bytes=_HEAD_BYTES) as stream:
            return stream.read(_HEAD_BYTES)

    def _open_stored(self, block_bytes: int | None) -> Any:  # noqa: ANN401 - a file object of fsspec
        if self.filesystem is None:
            return open(self.path, "rb", buffering=0)
        # Block size 0 streams one response, so the server need not support range requests.
        block_size = 0 if is_http(self.path) else block_bytes
        return self.filesystem.open(self.path, "rb", block_size=block_size)


def is_http(url: str) -> bool:
    """Whether a URL is served over HTTP."""
    return url.startswith(("http://", "https://"))


def without_credentials(text: str) -> str:
    """Removes passwords and the query, which may hold a signature, from the URLs in a text."""
    return re.sub(r"(https?://[^\s?]*)\?\S*", r"\1", re.sub(r"://[^/\s]*:[^/\s]*@", "://", text))


@contextmanager
def read_errors(name: str) -> Iterator[None]:
    """Turns a failure of a file system into DATA_MISSING."""
    try:
        yield
    except UsageError:
        raise
    except Exception as error:  # Each backend of fsspec raises the errors of its own client.
        cause = error.__cause__ if isinstance(error, FileNotFoundError) else None
        why = getattr(error, "strerror", None) or str(cause or error) or type(error).__name__
        raise UsageError(
            Reason.DATA_MISSING,
            f"data source {name} cannot be read: {without_credentials(why)}; check the path and "
            "its permissions",
            path=name,
        ) from error


def unreadable(name: str, why: str) -> UsageError:
    """Returns DATA_BINARY for a file whose content is unusable. ``why`` includes the remedy."""
    return UsageError(Reason.DATA_BINARY, f"data file {name} {why}", path=name)


class IncompleteFileError(UsageError):
    """A file was cut off, damaged or not downloaded. It is never skipped."""

    def __init__(self, name: str, why: str, remedy: str = "download it again") -> None:
        message = f"data file {name} is damaged or incomplete: {why}; {remedy}"
        super().__init__(Reason.DATA_BINARY, message, path=name)


@contextmanager
def _decompression_errors(name: str) -> Iterator[None]:
    try:
        yield
    except (OSError, EOFError, zlib.error, lzma.LZMAError, zstandard.ZstdError) as error:
        raise IncompleteFileError(name, str(error)) from error


def _decompressor(stream: Any) -> Any:  # noqa: ANN401 - file objects without a common base
    """Chooses by the first bytes, because files are often unpacked or packed without renaming."""
    magic = stream.peek(10)
    if magic.startswith(b"\x1f\x8b\x08"):
        return gzip.GzipFile(fileobj=stream)
    if re.match(rb"BZh[1-9](1AY&SY|\x17rE8P\x90)", magic):
        return bz2.BZ2File(stream)
    if magic.startswith(b"\xfd7zXZ\0"):
        return lzma.LZMAFile(stream)
    if re.match(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", magic):
        return _ZstdFile(stream)
    return None


class _Reader(io.RawIOBase):
    """Counts the bytes of another file and translates its errors."""

    def __init__(
        self, file: IO[bytes], errors: Callable[[], Any], on_bytes: OnBytes | None
    ) -> None:
        self._file = file
        self._errors = errors
        self._on_bytes = on_bytes

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return isinstance(self._file, io.FileIO)

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return self._file.seek(offset, whence)

    def readinto(self, buffer: Any) -> int:  # noqa: ANN401 - any writable buffer
        with self._errors():
            content = self._file.read(len(buffer))
        buffer[: len(content)] = content
        if self._on_bytes:
            self._on_bytes(len(content))
        return len(content)


class _ZstdFile(io.RawIOBase):
    """Reads Zstandard frames. The library's own reader ends silently where a file is cut off."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._decompressor = zstandard.ZstdDecompressor(max_window_size=1 << 31)
        self._frame = self._decompressor.decompressobj()
        self._pending = io.BytesIO()

    def read(self, size: int = -1) -> bytes:
        while not (content := self._pending.read(size)):
            compressed = self._frame.unused_data or self._stream.read(_BUFFER_BYTES)
            if not compressed:
                if self._frame.eof:
                    return b""
                raise EOFError("it ends inside a Zstandard frame")
            if self._frame.eof:
                self._frame = self._decompressor.decompressobj()
            self._pending = io.BytesIO(self._frame.decompress(compressed))
        return content
