"""Serves one folder over HTTP, so that the machines of an island can share a single disk.

    GET /FOLDER                    a JSON object with the size of each file, and null for a folder
    GET /FILE?start=A&end=B        those bytes, or the first `PIECE_BYTES` of them
    PUT /FILE?start=A              writes the body there, durably; 0 begins the file
    POST /FILE?to=OTHER            renames a file, durably
    DELETE /PATH                   removes a file or an empty folder

`folder_client` is the other side. Like the traffic among an island's ranks, this is not encrypted.
With TLS, a client must show a token that only the holder of the learner's key can derive.
"""

import contextlib
import hmac
import json
import os
import socket
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

from decoupled_diloco import presence
from decoupled_diloco.files import fsync_path

PORT: Final = 8090
TIMEOUT_S: Final = 60.0
PIECE_BYTES: Final = 1 << 22
"""The most bytes that one request reads, or holds in memory."""


def token_of(key: Path) -> str:
    """Derives the token from a private key, which is read anew because it may be renewed."""
    return hmac.new(key.read_bytes(), b"decoupled-diloco folder v1", "sha256").hexdigest()


class FolderServer(ThreadingHTTPServer):
    """The server of a folder.

    Args:
        address: its host and port.
        folder: an existing folder.
        key: the private key of the learner that may use it; None admits every client.
    """

    request_queue_size = socket.SOMAXCONN  # All ranks write at once.

    def __init__(self, address: tuple[str, int], folder: Path, key: Path | None) -> None:
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self.folder = folder.resolve()
        self.key = key
        super().__init__(address, _Handler)


class _Handler(BaseHTTPRequestHandler):
    server: FolderServer
    timeout = TIMEOUT_S

    def _serve(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        try:
            token = self.headers.get("Authorization", "").encode()
            if (key := self.server.key) and not hmac.compare_digest(token, token_of(key).encode()):
                self._answer(HTTPStatus.FORBIDDEN, b"this folder is another learner's")
            else:
                self._answer(HTTPStatus.OK, self._act(self._within(unquote(url.path)), query))
        except FileNotFoundError:
            self._answer(HTTPStatus.NOT_FOUND, b"there is no such file")
        except (OSError, ValueError, KeyError) as error:
            self._answer(HTTPStatus.INTERNAL_SERVER_ERROR, str(error).encode())

    do_GET = do_PUT = do_POST = do_DELETE = _serve  # noqa: N815

    def _act(self, path: Path, query: dict[str, str]) -> bytes:
        if self.command == "GET":
            return _read(path, int(query["start"]), int(query["end"])) if query else _list(path)
        if self.command == "PUT":
            self._write(path, int(query["start"]), int(self.headers.get("Content-Length", 0)))
        elif self.command == "POST":
            fsync_path(path.replace(self._within(query["to"])).parent)
        elif presence.is_dir(path):
            path.rmdir()
        else:
            path.unlink()
        return b""

    def _write(self, path: Path, start: int, num_bytes: int) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("r+b" if start else "wb") as file:
            file.seek(start)
            while num_bytes > 0:
                if not (piece := self.rfile.read(min(num_bytes, PIECE_BYTES))):
                    raise ConnectionError("the request ends early")
                num_bytes -= file.write(piece)
            file.flush()
            os.fsync(file.fileno())

    def _within(self, name: str) -> Path:
        path = (self.server.folder / name.lstrip("/")).resolve()
        if not path.is_relative_to(self.server.folder):
            raise FileNotFoundError(name)
        return path

    def _answer(self, status: HTTPStatus, body: bytes) -> None:
        with contextlib.suppress(OSError):  # The client has gone.
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_: object, **__: object) -> None:
        """Logs nothing, because the client reports every error."""


def _read(path: Path, start: int, end: int) -> bytes:
    with path.open("rb") as file:
        return os.pread(file.fileno(), min(end - start, PIECE_BYTES), start)


def _list(folder: Path) -> bytes:
    sizes: dict[str, int | None] = {}
    for path in folder.iterdir():
        with contextlib.suppress(FileNotFoundError):  # Another rank has renamed its file since.
            sizes[path.name] = None if presence.is_dir(path) else path.stat().st_size
    return json.dumps(sizes).encode()
