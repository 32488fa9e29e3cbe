"""A store's identity: its stable id, any forced promotion, and the standbys of its last term."""

import json
import re
import secrets
from pathlib import Path
from typing import Final, NamedTuple

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.locations import read_if_exists
from decoupled_diloco.values.counts import MAX_COUNT
from synchronizer_server.store.files import FileContents, make_directory, write_durably

_ID: Final = re.compile(r"[0-9a-f]{16}")


class Copies(NamedTuple):
    """The other stores that have every round which this store has published in a term."""

    term: int = 0
    store_ids: frozenset[str] = frozenset()

    def of_term(self, term: int) -> frozenset[str]:
        """Returns the stores, or none for another term."""
        return self.store_ids if term == self.term else frozenset()


class StoreIdentity:
    """The file ``identity.json`` of a store, which is created if it is missing.

    Each change is durable, or raises DilocoError ``STORAGE_FAILED`` or ``DISK_FULL``.

    Args:
        root: directory of the store.
        originals: receives the file's contents at every change.

    Attributes:
        store_id: names the store in the in-sync set.
        forced_term: the term that this store leads by forced promotion; 0 for none.
        copies: of the last term in which it had standbys.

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
            self.copies = Copies()
            self.rewrite()
        else:
            self.store_id, self.forced_term, self.copies = self._read(data)
            self._originals[self._path] = (data,)

    def set_forced_term(self, term: int) -> None:
        """Records the term of a forced promotion; 0 clears it."""
        if term != self.forced_term:
            self._write(term, self.copies)
            self.forced_term = term  # only after the write, so that a failed one is retried

    def set_copies(self, copies: Copies) -> None:
        """Records `copies`."""
        self._write(self.forced_term, copies)
        self.copies = copies

    def rewrite(self) -> None:
        """Writes the file again unchanged, which shows whether the disk takes writes."""
        self._write(self.forced_term, self.copies)

    def _write(self, forced_term: int, copies: Copies) -> None:
        # Release 0.8.0 requires `in_sync`, and False makes it wait for its peers.
        fields = {"store_id": self.store_id, "word_term": forced_term, "in_sync": False}
        fields |= {"copied_term": copies.term, "copied_to": sorted(copies.store_ids)}
        write_durably(self._path, data := json.dumps(fields).encode())
        self._originals[self._path] = (data,)

    def _read(self, data: bytes) -> tuple[str, int, Copies]:
        try:
            value = json.loads(data)
            store_id = value["store_id"]
            forced_term = value.get("word_term", 0)
            copies = Copies(value.get("copied_term", 0), frozenset(value.get("copied_to", ())))
            terms = (forced_term, copies.term)
            are_terms = all(type(term) is int and 0 <= term <= MAX_COUNT for term in terms)
            are_names = all(isinstance(name, str) for name in copies.store_ids)
            if not (are_terms and are_names and _ID.fullmatch(store_id)):
                raise ValueError("a field has an invalid value")
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise DilocoError(
                Reason.STORE_CORRUPT,
                f"{self._path} is damaged ({error}); remove it, and the store gets a new id",
                path=self._path,
            ) from error
        return store_id, forced_term, copies
