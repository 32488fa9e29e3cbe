"""Reads and writes object storage through fsspec, which is imported on first use.

Every function blocks on the network, and raises a `DilocoError` that gives the remedy:

- `UsageError` with CONFIG_INVALID: an unknown scheme, or a missing package, bucket or credentials.
- `UsageError` with PERMISSION_DENIED: the server refuses the credentials or the operation.
- UNAVAILABLE: the server cannot be reached.
- STORAGE_FAILED: anything else, such as a missing object, or an upload that the server changed.
"""

import asyncio
import base64
import contextlib
import hashlib
import io
import logging
import os
import secrets
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError, invalid
from decoupled_diloco.threads import Thread
from decoupled_diloco.values.urls import Url

logger = logging.getLogger(__name__)

Blocks = Iterable[bytes | bytearray | memoryview]

BLOCK_BYTES: Final = 1 << 23
CHECK_WAIT_S: Final = 5.0
"""Longest time for which `check_writable` delays a start."""

_S3: Final = ("s3", "s3a")
_SERVED: Final = "diloco"
_SERVED_CLIENT: Final = "decoupled_diloco.storage.folder_client.FolderFileSystem"
_PASSING_STATUSES: Final = frozenset({429, 500, 502, 503, 504})
_MAX_ATTEMPTS: Final = 8
_FIRST_BACKOFF_S: Final = 0.2
_NO_CREDENTIALS: Final = {"NoCredentialsError", "PartialCredentialsError", "ProfileNotFound"}
_UNREACHABLE: Final = {"ConnectionError", "TimeoutError", "HTTPClientError", "ClientError"}
"""Names of error classes in Python, botocore and aiohttp. Those libraries need not be installed."""
_CREDENTIAL_FILES: Final = {
    "AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials",
    "AWS_CONFIG_FILE": "~/.aws/config",
    "GOOGLE_APPLICATION_CREDENTIALS": "~/.config/gcloud/application_default_credentials.json",
}
"""The files that a client reads only once, by the variable that moves each."""
_credentials_read: Final[dict[str, list[bytes]]] = {}
"""By scheme, the digests of those files when its clients were created."""

PARALLEL_PARTS: Final = 4
"""The most parts in memory, including the one that is being filled. aiohttp copies each once."""
PART_BYTES: Final = 16 << 20
_NUM_SMALL_PARTS: Final = 8000
"""S3 takes 10,000 parts. Later ones are larger, which lets an object reach 625 GiB."""
_LARGE_PART_BYTES: Final = 256 << 20


class S3Upload:
    """A multipart upload with the methods of fsspec's files. They raise the errors of s3fs.

    A part is sent once a write has filled it to `PART_BYTES`, or to the ``default_block_size`` in
    fsspec's configuration. It carries a digest, which the server checks. The requests run in
    fsspec's event loop. On Cloudflare R2, an object above 125 GiB needs a ``default_block_size`` of
    more than 1/8,000 of its size.
    """

    def __init__(self, url: Url) -> None:
        filesystem, path = _resolve(url)
        bucket, key, _ = filesystem.split_path(path)
        self._url = url
        self._target = {"Bucket": bucket, "Key": key}
        self._target["UploadId"] = self._request("create_multipart_upload").result()["UploadId"]
        self._part_bytes = filesystem.storage_options.get("default_block_size") or PART_BYTES
        self._buffer = io.BytesIO()
        self._parts: list[Future[Any]] = []
        self._in_flight: set[Future[Any]] = set()

    def write(self, data: memoryview) -> None:
        """Adds to the object. It waits while `PARALLEL_PARTS` parts are in flight."""
        self._buffer.write(data)
        if self._buffer.tell() >= self._part_bytes:
            self._send()
            self._wait(most_left=PARALLEL_PARTS - 1)

    def close(self) -> None:
        """Sends the last part, and waits for all."""
        if self._buffer.tell() or not self._parts:
            self._send()
        self._wait(most_left=0)

    def commit(self) -> None:
        """Makes the object visible. Call it after `close`."""
        parts = [
            {"PartNumber": number} | {x: reply[x] for x in ("ETag", "ChecksumSHA256") if x in reply}
            for number, reply in enumerate((part.result() for part in self._parts), start=1)
        ]
        self._request("complete_multipart_upload", MultipartUpload={"Parts": parts}).result()

    def discard(self) -> None:
        """Stops the parts in flight, and has the server drop the others."""
        for part in self._in_flight:
            part.cancel()
        self._request("abort_multipart_upload").result()

    def _send(self) -> None:
        # Bytes, because s3fs repeats a request without rewinding a file.
        body = self._buffer.getvalue()
        self._buffer = io.BytesIO()
        digest = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        number = len(self._parts) + 1
        part = self._request("upload_part", PartNumber=number, Body=body, ContentMD5=digest)
        self._parts.append(part)
        self._in_flight.add(part)
        if len(self._parts) == _NUM_SMALL_PARTS:
            self._part_bytes = max(self._part_bytes, _LARGE_PART_BYTES)

    def _wait(self, *, most_left: int) -> None:
        while len(self._in_flight) > most_left:
            done, self._in_flight = wait(self._in_flight, return_when=FIRST_COMPLETED)
            for part in done:
                part.result()

    def _request(self, method: str, **arguments: object) -> Future[Any]:
        filesystem, _ = _resolve(self._url)  # An upload may outlast its credentials.
        call = filesystem._call_s3(method, filesystem.req_kw, **self._target, **arguments)
        return asyncio.run_coroutine_threadsafe(call, filesystem.loop)


def require_backend(url: Url) -> None:
    """Checks, without using the network, that the package for a URL's scheme is installed."""
    try:
        import fsspec  # noqa: PLC0415 - slow to import, and needed only for URLs

        if url.scheme == _SERVED and url.scheme not in fsspec.registry:
            fsspec.register_implementation(_SERVED, _SERVED_CLIENT, clobber=True)
        fsspec.get_filesystem_class(url.scheme)
    except ImportError as error:
        remedy = "pip install s3fs" if url.scheme in _S3 else str(error)
        raise invalid(f"{url} needs a Python package that is missing: {remedy}") from error
    except ValueError as error:
        raise invalid(
            f"{url} has the unknown scheme {url.scheme!r}; use one of fsspec's, such as s3 or gs"
        ) from error


def check_writable(folder: Url) -> None:
    """Writes, reads and removes a small object, to reveal a misconfiguration before any upload.

    It raises only a `UsageError`, and returns within `CHECK_WAIT_S`. An outage is logged, because
    it must not keep a fleet from restarting.
    """
    require_backend(folder)  # The slow import must not use up the wait.
    checked: Future[None] = Future()

    def check() -> None:
        try:
            _probe(folder)
        except DilocoError as error:
            checked.set_exception(error)
        else:
            checked.set_result(None)

    # An executor's thread would delay the exit of the process until the server answers.
    Thread(target=check, name="check-storage", daemon=True).start()
    try:
        checked.result(CHECK_WAIT_S)
    except TimeoutError:
        logger.warning("%s has not answered within %g s; not waiting for it", folder, CHECK_WAIT_S)
    except UsageError:
        raise
    except DilocoError as error:
        logger.warning("uploads will fail until this is fixed: %s", error.message)


def _probe(folder: Url) -> None:
    probe = folder / f".write-test-{secrets.token_hex(8)}"
    content = b"write test\n"
    with _uploaded(probe, [content], shown=folder) as (commit, _):
        commit()
    stored = read(probe)
    remove([probe])
    if stored != content:
        raise invalid(_changed(folder), path=folder)


def _changed(url: Url) -> str:
    return (
        f"writing {url} failed: the server holds other bytes than were sent; check any proxy, and "
        "unset AWS_REQUEST_CHECKSUM_CALCULATION, whose encoding some servers store as data"
    )


def sizes(folder: Url) -> dict[str, int]:
    """Returns the bytes of each object directly in a folder, by name; none if it does not exist."""
    return {_name(x): int(x["size"]) for x in _listing(folder) if x["type"] == "file"}


def folders(folder: Url) -> list[str]:
    """Returns the names of the folders directly in a folder."""
    return sorted(_name(x) for x in _listing(folder) if x["type"] == "directory")


def exists(url: Url) -> bool:
    """Whether there is an object at a URL."""
    return url.name in sizes(url.parent)


def read(url: Url, start: int | None = None, end: int | None = None) -> bytes:
    """Returns a small object, or the bytes from ``start`` to ``end`` of any object."""
    with _errors(url, "reading"):
        filesystem, path = _resolve(url)
        return bytes(filesystem.cat_file(path, start=start, end=end))


def read_blocks(url: Url) -> Iterator[bytes]:
    """Yields the content of an object."""
    with _errors(url, "reading"):
        filesystem, path = _resolve(url)
        with filesystem.open(path, "rb") as file:
            yield from iter(lambda: file.read(BLOCK_BYTES), b"")


def download(url: Url, target: Path, on_block: Callable[[], None] = lambda: None) -> None:
    """Copies an object to a file. Also raises OSError if the file cannot be written."""
    with target.open("wb") as copy:
        for block in read_blocks(url):
            copy.write(block)
            on_block()


def blocks_of(path: Path) -> Iterator[bytes]:
    """Yields the content of a local file. Raises OSError."""
    with path.open("rb") as file:
        yield from iter(lambda: file.read(BLOCK_BYTES), b"")


def write(url: Url, blocks: Blocks) -> None:
    """Writes an object, which appears only once it is whole. See `staged`."""
    with staged(url, blocks) as commit:
        commit()


@contextlib.contextmanager
def staged(url: Url, blocks: Blocks) -> Iterator[Callable[[], None]]:
    """Uploads an object, and yields a function that makes it visible and checks its size.

    Without that call, the upload is discarded and an earlier object stays.

    Args:
        url: the object.
        blocks: its content, not empty. An error that they raise passes through unchanged.
    """
    with _uploaded(url, blocks, shown=url) as (commit, num_bytes):

        def commit_and_check() -> None:
            commit()
            with _errors(url, "checking"):
                filesystem, path = _resolve(url)
                if filesystem.size(path) != num_bytes:
                    raise DilocoError(Reason.STORAGE_FAILED, _changed(url), path=url)

        yield commit_and_check


@contextlib.contextmanager
def _uploaded(url: Url, blocks: Blocks, *, shown: Url) -> Iterator[tuple[Callable[[], None], int]]:
    """Like `staged` without the check. It also yields the size, and its errors name ``shown``."""
    with _errors(shown, "writing"):
        filesystem, path = _resolve(url)
        kind = _ObjectUpload if _is_object_store(filesystem) else _FileUpload
        upload = S3Upload(url) if url.scheme in _S3 else kind(filesystem, path)
    is_committed = False
    num_bytes = 0

    def commit() -> None:
        nonlocal is_committed
        with _errors(shown, "writing"):
            upload.commit()
        is_committed = True

    try:
        for piece in _aligned(blocks):
            with _errors(shown, "writing"):
                upload.write(piece)
            num_bytes += len(piece)
        with _errors(shown, "writing"):
            upload.close()
        yield commit, num_bytes
    finally:
        if not is_committed:
            with contextlib.suppress(Exception):  # The first error is the one to report.
                upload.discard()


def _aligned(blocks: Blocks) -> Iterator[memoryview]:
    """Yields the content in pieces of `BLOCK_BYTES`; only the last may be shorter.

    An upload sends its whole buffer as one part when a write fills it. These pieces fill it to
    the same size each time, and Cloudflare R2 refuses parts of different sizes.
    """
    pending = bytearray()
    for block in blocks:
        view = memoryview(block).cast("B")
        while view:
            room = BLOCK_BYTES - len(pending)
            pending += view[:room]
            view = view[room:]
            if len(pending) == BLOCK_BYTES:
                yield memoryview(pending)
                pending = bytearray()
    if pending:
        yield memoryview(pending)


class _ObjectUpload:
    """An upload to a store other than S3, which assembles it on commit."""

    def __init__(self, filesystem: Any, path: str) -> None:  # noqa: ANN401 - fsspec has no types
        self._file = filesystem.open(path, "wb", autocommit=False)
        self.write = self._file.write

    def close(self) -> None:
        from fsspec.spec import AbstractBufferedFile  # noqa: PLC0415 - as above

        # A client without a commit of its own, such as Azure's, publishes when the file closes.
        if type(self._file).commit is not AbstractBufferedFile.commit:
            self._file.close()

    def commit(self) -> None:
        self._file.close()
        self._file.commit()

    def discard(self) -> None:
        self._file.closed = True  # Otherwise it would upload its last block when it is collected.
        self._file.discard()


class _FileUpload:
    """A file under a temporary name, which is renamed on commit."""

    def __init__(self, filesystem: Any, path: str) -> None:  # noqa: ANN401
        folder, _, name = path.rpartition("/")
        self._filesystem = filesystem
        self._path = path
        self._temporary = f"{folder}/.{name}.{secrets.token_hex(4)}.tmp"
        filesystem.makedirs(folder, exist_ok=True)
        self._file = filesystem.open(self._temporary, "wb")
        self.write = self._file.write
        self.close = self._file.close

    def commit(self) -> None:
        self._filesystem.mv(self._temporary, self._path)

    def discard(self) -> None:
        with contextlib.suppress(OSError):
            self._file.close()  # First, because it may still write its last block.
        self._filesystem.rm_file(self._temporary)


def remove(urls: Iterable[Url]) -> None:
    """Removes objects in order. A missing one is no error."""
    for url in urls:
        with _errors(url, "removing"), contextlib.suppress(FileNotFoundError):
            filesystem, path = _resolve(url)
            filesystem.rm_file(path)


def remove_if_empty(folder: Url) -> None:
    """Removes an empty folder, on file systems that have folders."""
    with _errors(folder, "removing"):
        filesystem, path = _resolve(folder)
        if not _is_object_store(filesystem):
            with contextlib.suppress(OSError):
                filesystem.rmdir(path)


def _is_object_store(filesystem: Any) -> bool:  # noqa: ANN401
    """Whether there are neither folders nor renames. fsspec's clients for those are async."""
    return bool(filesystem.async_impl)


def _resolve(url: Url) -> tuple[Any, str]:
    require_backend(url)
    import fsspec  # noqa: PLC0415 - as above

    credentials = list(_credential_digests())
    if _credentials_read.get(url.scheme, credentials) != credentials:
        fsspec.get_filesystem_class(url.scheme).clear_instance_cache()
    _credentials_read[url.scheme] = credentials
    options = {}
    if url.scheme in _S3:
        own = fsspec.config.conf.get("s3", {}).get("config_kwargs", {})
        options["config_kwargs"] = _s3_config() | own
    filesystem, path = fsspec.core.url_to_fs(url.text, **options)
    filesystem.invalidate_cache()  # Other processes write to the same folders.
    if url.scheme in _S3:
        filesystem.s3.meta.events.register("needs-retry.s3", _backoff_s, unique_id=__name__)
    return filesystem, path


def _credential_digests() -> Iterator[bytes]:
    for variable, default in _CREDENTIAL_FILES.items():
        with contextlib.suppress(OSError):
            path = Path(os.path.expanduser(os.environ.get(variable, default)))
            yield hashlib.sha256(path.read_bytes()).digest()


def _s3_config() -> dict[str, object]:
    from botocore.config import Config  # noqa: PLC0415 - optional

    # s3fs repeats unanswered requests itself. With botocore's five attempts for each of those, an
    # unreachable server would be reported after minutes.
    config: dict[str, object] = {"retries": {"total_max_attempts": 2}}
    # Since 1.36, botocore appends checksums in an encoding that some servers store as data.
    option = "request_checksum_calculation"
    if option in Config.OPTION_DEFAULTS and f"AWS_{option.upper()}" not in os.environ:
        config[option] = "when_required"
    return config


def _backoff_s(response: Any, attempts: int, **_: object) -> float | None:  # noqa: ANN401
    """Tells botocore when to repeat a request that an overloaded server refused; None for never."""
    if response is None or response[0].status_code not in _PASSING_STATUSES:
        return None
    return _FIRST_BACKOFF_S * 2.0 ** (attempts - 1) if attempts < _MAX_ATTEMPTS else None


def _listing(folder: Url) -> list[dict[str, Any]]:
    with _errors(folder, "listing"):
        filesystem, path = _resolve(folder)
        try:
            items = filesystem.ls(path, detail=True)
        except FileNotFoundError as error:
            if _lacks_bucket(error):
                raise
            return []
        return [x for x in items if x["name"].rstrip("/") != path]


def _name(item: dict[str, Any]) -> str:
    return str(item["name"]).rstrip("/").rpartition("/")[2]


@contextlib.contextmanager
def _errors(url: Url, doing: str) -> Iterator[None]:
    try:
        yield
    except DilocoError:
        raise
    except Exception as error:  # Each backend of fsspec raises the errors of its own client.
        raise _explained(error, url, doing) from error


def _explained(error: Exception, url: Url, doing: str) -> DilocoError:
    why = str(getattr(error, "strerror", None) or error).rstrip(".") or type(error).__name__
    failed = f"{doing} {url} failed: {why}"
    kinds = {cls.__name__ for cls in type(error).__mro__}
    if kinds & _NO_CREDENTIALS:
        remedy = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
        return invalid(f"{failed}; {remedy}", path=url)
    if isinstance(error, PermissionError):
        remedy = "check the credentials, and that they may list, read, write and delete there"
        return UsageError(Reason.PERMISSION_DENIED, f"{failed}; {remedy}", path=url)
    if _lacks_bucket(error) or "ParamValidationError" in kinds:
        return invalid(f"{failed}; create the bucket or correct the URL", path=url)
    endpoint = "AWS_ENDPOINT_URL" if url.scheme in _S3 else "the server's address"
    if isinstance(error, ValueError) and why.startswith("Invalid endpoint"):
        return invalid(f"{failed}; write {endpoint} like https://host:port", path=url)
    if kinds & _UNREACHABLE:
        remedy = f"check {endpoint}, and that the network allows this process to reach it"
        return DilocoError(Reason.UNAVAILABLE, f"{failed}; {remedy}", path=url)
    if isinstance(error, FileNotFoundError):
        failed = f"{doing} {url} failed: there is no such object"
    return DilocoError(Reason.STORAGE_FAILED, f"{failed}; check the URL and the storage", path=url)


def _lacks_bucket(error: Exception) -> bool:
    return isinstance(error, FileNotFoundError) and "NoSuchBucket" in str(error.__cause__)
