"""The fsspec file system of ``diloco://HOST/PATH``, a folder that a `FolderServer` holds."""

import contextlib
import http.client
import json
import os
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from decoupled_diloco.storage.folder_server import PIECE_BYTES, PORT, TIMEOUT_S, token_of

_ERRORS = {403: PermissionError, 404: FileNotFoundError}


class FolderFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """Has the operations that `objects` uses. A path begins with its host.

    Args:
        port: the servers' port, which ``FSSPEC_DILOCO_PORT`` sets.
    """

    protocol = "diloco"

    def __init__(self, port: int | str = PORT) -> None:
        super().__init__()
        self._port = int(port)

    def request(self, method: str, path: str, body: bytes = b"", **query: object) -> bytes:
        """Returns the body of the server's answer. Raises ``OSError``."""
        host, _, name = path.partition("/")
        # Machines that have joined with a code share no private key. The variable lacks our
        # prefix, under which every program refuses what is no setting.
        key = os.environ.get("CHECKPOINTS_KEY_FILE") or os.environ.get("DILOCO_TLS_KEY")
        headers = {"Authorization": token_of(Path(key))} if key else {}
        connection = http.client.HTTPConnection(host, self._port, timeout=TIMEOUT_S)
        try:
            with contextlib.closing(connection):
                connection.request(method, f"/{quote(name)}?{urlencode(query)}", body, headers)
                response = connection.getresponse()
                answer = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise ConnectionError(str(error)) from error
        if response.status != http.HTTPStatus.OK:
            raise _ERRORS.get(response.status, OSError)(answer.decode(errors="replace"))
        return answer

    def ls(self, path: str, **_: object) -> list[dict[str, Any]]:
        """Lists a folder in detail."""
        return [
            {
                "name": f"{path}/{name}",
                "size": size,
                "type": "directory" if size is None else "file",
            }
            for name, size in json.loads(self.request("GET", path)).items()
        ]

    def mv(self, path: str, target: str) -> None:
        """Renames a file."""
        self.request("POST", path, to=target.partition("/")[2])

    def rm_file(self, path: str) -> None:
        """Removes a file or an empty folder."""
        self.request("DELETE", path)

    rmdir = rm_file

    def _open(self, path: str, mode: str, **_: object) -> _File:
        return _File(self, path, mode, block_size=PIECE_BYTES, cache_type="none")


class _File(AbstractBufferedFile):  # type: ignore[misc]
    def _upload_chunk(self, final: bool = False) -> None:
        self.fs.request("PUT", self.path, self.buffer.getvalue(), start=self.offset)

    def _fetch_range(self, start: int, end: int) -> bytes:
        starts = range(start, min(end, self.size), PIECE_BYTES)
        return b"".join(self.fs.request("GET", self.path, start=x, end=end) for x in starts)
