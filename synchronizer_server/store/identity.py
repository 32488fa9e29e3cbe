"""A store's identity: its stable id, its last known in-sync state and any forced promotion."""

from __future__ import annotations

import json
import re
import secrets
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.values.counts import MAX_COUNT
from synchronizer_server.store.files import make_directory, read_if_exists, sync_path, write_atomic

_ID: Final = re.compile(r"[0-9a-f]{16}")


class StoreIdentity:
    """The file ``identity.json`` of a store, which is created if it is missing.

    Args:
        root: directory of the store.

    Raises:
        DilocoError: ``STORE_CORRUPT`` for an invalid file, ``STORAGE_FAILED``, ``DISK_FULL``.
    """

    def __init__(self, root: Path) -> None:
        self._path = root / "identity.json"
        make_directory(root)
        data = read_if_exists(self._path)
        if data is None:
            self.store_id, self._in_sync, self._forced_term = secrets.token_hex(8), True, 0
            self._write(in_sync=True, forced_term=0)
        else:
            self.store_id, self._in_sync, self._forced_term = self._read(data)

    @property
    def in_sync(self) -> bool:
        """Whether the store last had every published round. True if it never followed a leader."""
        return self._in_sync

    def set_in_sync(self, in_sync: bool) -> None:
        """Durably records whether the store is in sync.

        Raises:
            DilocoError: ``STORAGE_FAILED``, ``DISK_FULL``.
        """
        if in_sync != self._in_sync:
            self._write(in_sync=in_sync, forced_term=self._forced_term)
            self._in_sync = in_sync  # only after the write, so that a failed one is retried

    @property
    def forced_term(self) -> int:
        """The term that this store leads by forced promotion; 0 for none."""
        return self._forced_term

    def set_forced_term(self, term: int) -> None:
        """Durably records the term of a forced promotion; 0 clears it.

        Raises:
            DilocoError: ``STORAGE_FAILED``, ``DISK_FULL``.
        """
        if term != self._forced_term:
            self._write(in_sync=self._in_sync, forced_term=term)
            self._forced_term = term

    def _write(self, *, in_sync: bool, forced_term: int) -> None:
        fields: dict[str, object] = {"store_id": self.store_id, "in_sync": in_sync}
        if forced_term:  # omitted otherwise, so that releases without this key can read the file
            fields["word_term"] = forced_term
        text = json.dumps(fields)
        write_atomic(self._path, text.encode(), sync=True)
        sync_path(self._path.parent)

    def _read(self, data: bytes) -> tuple[str, bool, int]:
        try:
            value = json.loads(data)
            store_id, in_sync = value["store_id"], value["in_sync"]
            forced_term = value.get("word_term", 0)
            is_term = type(forced_term) is int and 0 <= forced_term <= MAX_COUNT
            if not (isinstance(in_sync, bool) and is_term and _ID.fullmatch(store_id)):
                raise ValueError("a field has an invalid value")
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise DilocoError(
                Reason.STORE_CORRUPT,
                f"{self._path} is damaged ({error}); remove it if this store was never out of "
                "sync, or start with an empty store, which the leader will fill",
                path=self._path,
            ) from error
        return store_id, in_sync, forced_term
