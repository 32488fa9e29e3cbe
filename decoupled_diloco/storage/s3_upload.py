"""Uploads an object to S3 in parallel parts. A file of s3fs would send one part at a time."""

from __future__ import annotations

import asyncio
import io
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Any, Final

PARALLEL_PARTS: Final = 4
"""The most parts in memory, including the one that is being filled. aiohttp copies each once."""
PART_BYTES: Final = 16 << 20
_NUM_SMALL_PARTS: Final = 8000
"""S3 takes 10,000 parts. Later ones are larger, which lets an object reach 625 GiB."""
_LARGE_PART_BYTES: Final = 256 << 20


class S3Upload:
    """A multipart upload with the methods of fsspec's files. They raise the errors of s3fs.

    A part is sent once a write has filled it to `PART_BYTES`, or to the ``default_block_size`` in
    fsspec's configuration. The requests run in fsspec's event loop.

    Args:
        filesystem: an ``S3FileSystem``.
        path: the bucket and key.
    """

    def __init__(self, filesystem: Any, path: str) -> None:  # noqa: ANN401 - fsspec has no types
        bucket, key, _ = filesystem.split_path(path)
        self._filesystem = filesystem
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
        part = self._request("upload_part", PartNumber=len(self._parts) + 1, Body=body)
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
        filesystem = self._filesystem
        call = filesystem._call_s3(method, filesystem.req_kw, **self._target, **arguments)
        return asyncio.run_coroutine_threadsafe(call, filesystem.loop)
