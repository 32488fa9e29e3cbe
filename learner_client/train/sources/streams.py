"""Opens a data file, local or behind an fsspec URL, and decompresses it as it is read."""

import bz2
import errno
import gzip
import io
import json
import logging
import lzma
import os
import posixpath
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import PurePosixPath
from typing import IO, Any, Final

import tenacity

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.text import without_credentials

logger = logging.getLogger(__name__)


PATIENCE_S: Final = 900.0
"""Duration of an outage that a read outlasts."""
FIRST_CONTACT_S: Final = 5.0
"""The same for a server that has not answered yet, whose address may be mistyped."""

_COMPRESSED_SUFFIXES: Final = frozenset({".gz", ".gzip", ".bz2", ".xz", ".zst", ".zstd"})
_BUFFER_BYTES: Final = 1 << 16
_HEAD_BYTES: Final = 1 << 16
_ZSTD_WINDOW_LOG: Final = 31
"""The largest window, which ``zstd --long=31`` uses. By default, the library refuses it."""
_REVISION_KEYS: Final = ("ETag", "etag", "generation", "blob_id", "mtime", "created")
_PASSING: Final = frozenset(
    {
        *("ConnectionError", "TimeoutError", "FSTimeoutError"),
        *("ClientConnectionError", "ClientPayloadError", "HTTPClientError", "IncompleteReadError"),
    }
)
"""Names of error classes in Python, fsspec, aiohttp and botocore, which need not be installed."""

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
        revision: changes with the content, like an ETag; empty if a server reports none.
    """

    name: str
    path: str
    size: int
    filesystem: Any = None
    revision: str = ""

    @classmethod
    def local(cls, path: str) -> DataFile:
        """Describes a local file. Raises OSError."""
        status = os.stat(path)
        return cls(path, path, status.st_size, None, str(status.st_mtime_ns))

    @classmethod
    def remote(cls, filesystem: Any, path: str, info: Mapping[str, Any]) -> DataFile:  # noqa: ANN401
        """Describes a file from its entry in a listing of fsspec."""
        name = without_credentials(filesystem.unstrip_protocol(path))
        revision = next((str(info[key]) for key in _REVISION_KEYS if info.get(key)), "")
        return cls(name, path, info.get("size") or 0, filesystem, revision)

    @classmethod
    def at(cls, location: str) -> DataFile:
        """Refers to a path or a URL, without looking at the file."""
        if "://" not in location:
            return cls(location, location, 0)
        import fsspec  # noqa: PLC0415 - slow to import, and needed only for URLs

        with read_errors(name := without_credentials(location)):
            filesystem, path = fsspec.core.url_to_fs(location)
        return cls(name, path, 0, filesystem)

    @classmethod
    def ask(cls, filesystem: Any, path: str, patience_s: float = PATIENCE_S) -> DataFile | None:  # noqa: ANN401
        """Describes a remote file; None if the server denies it. An outage raises OSError."""
        try:
            info = retried(without_credentials(path), lambda: filesystem.info(path), patience_s)
        except OSError as error:
            if is_passing(error):
                raise
            return None
        return cls.remote(filesystem, path, info)

    def sibling(self, name: str, patience_s: float = PATIENCE_S) -> DataFile | None:
        """Returns the file of this name in the same folder, if it exists and may be read."""
        own = self.path.partition("?")[0] if is_http(self.path) else self.path
        path = posixpath.join(posixpath.dirname(own), name)
        if self.filesystem is None:
            return DataFile.local(path) if os.path.isfile(path) else None
        with read_errors(self.name):
            return DataFile.ask(self.filesystem, path, patience_s)

    def read_range(self, start: int, size: int) -> bytes:
        """Returns stored bytes; fewer at the end of the file. Raises like `open`."""

        def read() -> bytes:
            if self.filesystem is None:
                with open(self.path, "rb") as file:
                    return os.pread(file.fileno(), size, start)
            content = bytes(self.filesystem.cat_file(self.path, start=start, end=start + size))
            # Some HTTP servers ignore the range.
            return content[start : start + size] if len(content) > size else content

        with read_errors(self.name):
            return retried(self.name, read, PATIENCE_S)

    def location(self) -> str | None:
        """Returns the path or URL under which other processes can read any range of the content.

        There is none for a compressed file, a URL that carries credentials or leads into an
        archive, or an HTTP server that does not offer ranges.
        """
        location = os.path.abspath(self.path) if self.filesystem is None else self.name
        if self.filesystem is not None:
            try:
                again = DataFile.at(location)
            except UsageError:
                return None
            options = self.filesystem.storage_options
            if (again.path, again.filesystem.storage_options) != (self.path, options):
                return None
        if is_http(self.path):
            with read_errors(self.name):
                read_one_byte = partial(self.filesystem.cat_file, self.path, 0, 1)
                if len(retried(self.name, read_one_byte, PATIENCE_S)) != 1:
                    return None
        return location if self.head().startswith(self.read_range(0, 16)) else None

    @property
    def suffix(self) -> str:
        """See `suffix_of`."""
        return suffix_of(self.name)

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
            DilocoError: UNAVAILABLE if a server stays unreachable.
        """
        with ExitStack() as stack:
            with read_errors(self.name):
                is_local = self.filesystem is None
                stored: Any = io.FileIO(self.path) if is_local else _Download(self, block_bytes)
                stack.callback(stored.close)
            counted = _Reader(stored, lambda: read_errors(self.name), on_bytes)
            stream: IO[bytes] = io.BufferedReader(counted, _BUFFER_BYTES)
            if (decompressed := _decompressor(stream)) is not None:
                stack.enter_context(decompressed)
                checked = _Reader(decompressed, lambda: _decompression_errors(self.name), None)
                stream = io.BufferedReader(checked, _BUFFER_BYTES)
            if seekable and (decompressed is not None or not is_local):
                copy = stack.enter_context(tempfile.TemporaryFile())
                shutil.copyfileobj(stream, copy)
                copy.seek(0)
                stream = copy
            yield stream

    def head(self) -> bytes:
        """Returns the first 64 KiB of the decompressed content."""
        with self.open(block_bytes=_HEAD_BYTES) as stream:
            return stream.read(_HEAD_BYTES)


class _Download:
    """Reads a remote file in order, and continues at the same byte after a passing failure."""

    def __init__(self, file: DataFile, block_size: int | None) -> None:
        self._file = file
        # Block size 0 streams one response, so the server need not support range requests.
        self._block_size = 0 if is_http(file.path) else block_size
        self._stream: Any = None
        self._position = 0

    def read(self, size: int = -1) -> bytes:
        content = retried(self._file.name, lambda: self._attempt(size), PATIENCE_S)
        self._position += len(content)
        return content

    def close(self) -> None:
        """Disconnects. A further read connects again."""
        stream = self._stream
        self._stream = None
        if stream is not None:
            with suppress(Exception):  # The connection may be broken already.
                stream.close()

    def _attempt(self, size: int) -> bytes:
        try:
            if self._stream is None:
                self._connect()
            content: bytes = self._stream.read(size)
        except Exception:
            self.close()
            raise
        if size and not content and self._position < self._file.size:
            why = f"it ends after {self._position} of {self._file.size} bytes"
            raise IncompleteFileError(self._file.name, why)
        return content

    def _connect(self) -> None:
        file = self._file
        self._stream = file.filesystem.open(file.path, "rb", block_size=self._block_size)
        if is_http(file.path):
            left = self._position
            while left and (passed := self._stream.read(min(left, _BUFFER_BYTES))):
                left -= len(passed)
        elif self._position:
            self._stream.seek(self._position)


def is_passing(error: BaseException | None) -> bool:
    """Whether an error, or its cause, is a lost connection, a timeout or an overloaded server."""
    if error is None:
        return False
    status = getattr(error, "status", None) or getattr(error, "code", None)
    if isinstance(response := getattr(error, "response", None), dict):
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    return (
        (isinstance(status, int) and (status in {408, 429} or status >= 500))
        or getattr(error, "errno", None) in {errno.EBUSY, errno.ESTALE}
        or any(cls.__name__ in _PASSING for cls in type(error).__mro__)
        or is_passing(error.__cause__)
    )


def retried[ResultT](name: str, read: Callable[[], ResultT], patience_s: float) -> ResultT:
    """Calls ``read`` until it succeeds, fails for good, or has failed for ``patience_s``."""

    def warn_once(state: tenacity.RetryCallState) -> None:
        if state.attempt_number == 1 and state.outcome and (error := state.outcome.exception()):
            kind = type(error.__cause__ or error).__name__
            logger.warning("reading %s failed (%s); retrying for %g s", name, kind, patience_s)

    return tenacity.Retrying(
        retry=tenacity.retry_if_exception(is_passing),
        wait=tenacity.wait_exponential(0.1, max=5.0),
        # The first attempt alone may outlast the patience.
        stop=tenacity.stop_after_delay(patience_s) & tenacity.stop_after_attempt(2),
        before_sleep=warn_once,
        reraise=True,
    )(read)


def suffix_of(name: str) -> str:
    """Returns a file's suffix in lower case, ignoring that of a compression."""
    path = PurePosixPath(name.lower())
    return (path.with_suffix("") if path.suffix in _COMPRESSED_SUFFIXES else path).suffix


def encoding_of(head: bytes) -> str:
    """Returns the codec that a byte-order mark names, or else UTF-8. It removes the mark."""
    encoding = json.detect_encoding(head)
    # Without a mark, the library goes by zero bytes, and would take token ids for text.
    return encoding if encoding in {"utf-16", "utf-32"} else "utf-8-sig"


def is_http(url: str) -> bool:
    """Whether a URL is served over HTTP."""
    return url.startswith(("http://", "https://"))


@contextmanager
def read_errors(name: str) -> Iterator[None]:
    """Turns a failure of a file system into DATA_MISSING, or an outage into UNAVAILABLE."""
    try:
        yield
    except DilocoError:
        raise
    except Exception as error:  # Each backend of fsspec raises the errors of its own client.
        cause = error.__cause__ if isinstance(error, FileNotFoundError) else None
        why = getattr(error, "strerror", None) or str(cause or error) or type(error).__name__
        if is_passing(error):
            raise DilocoError(
                Reason.UNAVAILABLE,
                f"data source {name} cannot be reached: {without_credentials(why)}; check the "
                "address and the server, and try again",
            ) from error
        raise UsageError(
            Reason.DATA_MISSING,
            f"data source {name} cannot be read: {without_credentials(why)}; check the path and "
            "its permissions",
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
    except DilocoError:
        raise
    except Exception as error:  # Each decompressor has an error class of its own.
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
        from compression import zstd  # noqa: PLC0415 - a Python that was built from source may lack it

        options: dict[int, int] = {zstd.DecompressionParameter.window_log_max: _ZSTD_WINDOW_LOG}
        return zstd.ZstdFile(stream, options=options)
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
