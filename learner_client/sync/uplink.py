"""Sends a learner's pushes one after the other.

Two pushes that share a link both end late, and the link then idles while both rounds merge. If they
are sent in order, the second push still ends at the same time, and it keeps the link busy while the
first round merges.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.codecs import CHUNK_BYTES

PATIENCE_S: Final = 2.0
"""Seconds without a sent chunk after which a push no longer holds back later ones."""


@dataclass(slots=True, eq=False)
class Upload:
    """One push's use of the link. Its sender reports the progress here.

    Attributes:
        chunk_bytes: the largest chunk to send.
        is_sent: set once the transport has taken the last chunk, or the push has ended.
        progressed_at: when it began to send or last sent a chunk, in the loop's time.
        whole: the upload that this one is a part of.
        parts: its parts, if it is sent as several.
    """

    chunk_bytes: int = CHUNK_BYTES
    is_sent: asyncio.Event = field(default_factory=asyncio.Event)
    progressed_at: float | None = None
    whole: Upload | None = None
    parts: list[Upload] = field(default_factory=list)

    def record_progress(self) -> None:
        """Records that it begins to send, or that the transport has taken a chunk."""
        self.progressed_at = asyncio.get_running_loop().time()
        if self.whole is not None:
            self.whole.record_progress()

    def record_sent(self) -> None:
        """Records that the transport has taken the last chunk."""
        self.is_sent.set()
        if self.whole is not None and all(x.is_sent.is_set() for x in self.whole.parts):
            self.whole.record_sent()

    def split(self, count: int) -> list[Upload]:
        """Returns uploads that are sent side by side, and together make up this one."""
        self.parts = [Upload(self.chunk_bytes, whole=self) for _ in range(count)]
        return self.parts


class Uplink:
    """Gives uploads their turns in the order of arrival."""

    def __init__(self) -> None:
        self._uploads: list[Upload] = []

    @contextlib.asynccontextmanager
    async def turn(self, upload: Upload) -> AsyncIterator[None]:
        """Waits until every earlier upload is sent, has ended or has stalled."""
        earlier = list(self._uploads)
        self._uploads.append(upload)
        try:
            for other in earlier:
                await _wait_for(other)
            upload.record_progress()
            yield
        finally:
            self._uploads.remove(upload)
            upload.is_sent.set()


async def _wait_for(upload: Upload) -> None:
    """Waits until an upload is sent or has stalled. One that has yet to begin cannot stall."""
    loop = asyncio.get_running_loop()
    while not upload.is_sent.is_set():
        since = loop.time() if upload.progressed_at is None else upload.progressed_at
        if since + PATIENCE_S <= loop.time():
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(since + PATIENCE_S):
                await upload.is_sent.wait()
