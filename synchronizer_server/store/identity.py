"""A store's identity: its stable id, and any forced promotion."""

from __future__ import annotations

import json
import re
import secrets
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.values.counts import MAX_COUNT
from synchronizer_server.store.files import (
    FileContents,
    make_directory,
    read_if_exists,
    write_durably,
)

_ID: Final = re.compile(r"[0-9a-f]{16}")


class StoreIdentity:
    """The file ``identity.json`` of a store, which is created if it is missing.

    Each change is durable, or raises DilocoError ``STORAGE_FAILED`` or ``DISK_FULL``.

    Args:
        root: directory of the store.
        originals: receives the file's contents at every change.

    Attributes:
        store_id: names the store in the in-sync set.
        forced_term: the term that this store leads by forced promotion; 0 for none.

    Raises:
        DilocoError: ``STORE_CORRUPT`` for an invalid file, ``STORAGE_FAILED``, ``DISK_FULL``.
    """

    def __init__(self, root: Path, *, originals: FileContents | None = None) -> None:
        self._originals = {} if originals is None else originals
        self._path = root / "identity.json"
        make_directory(root)
        data = read_if_exists(self._path)
        if data is None:
            self.store_id = secrets.token_hex(8)
            self.forced_term = 0
            self.rewrite()
        else:
            self.store_id, self.forced_term = self._read(data)
            self._originals[self._path] = (data,)

    def set_forced_term(self, term: int) -> None:
        """Records the term of a forced promotion; 0 clears it."""
        if term != self.forced_term:
            self._write(term)
            self.forced_term = term  # only after the write, so that a failed one is retried

    def rewrite(self) -> None:
        """Writes the file again unchanged, which shows whether the disk takes writes."""
        self._write(self.forced_term)

    def _write(self, forced_term: int) -> None:
        # Release 0.8.0 requires `in_sync`, and False makes it wait for its peers.
        fields = {"store_id": self.store_id, "word_term": forced_term, "in_sync": False}
        write_durably(self._path, data := json.dumps(fields).encode())
        self._originals[self._path] = (data,)

    def _read(self, data: bytes) -> tuple[str, int]:
        try:
            value = json.loads(data)
            store_id = value["store_id"]
            forced_term = value.get("word_term", 0)
            is_term = type(forced_term) is int and 0 <= forced_term <= MAX_COUNT
            if not (is_term and _ID.fullmatch(store_id)):
                raise ValueError("a field has an invalid value")
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise DilocoError(
                Reason.STORE_CORRUPT,
                f"{self._path} is damaged ({error}); remove it, and the store gets a new id",
                path=self._path,
            ) from error
        return store_id, forced_term
