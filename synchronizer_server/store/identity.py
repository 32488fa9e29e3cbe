"""A store's identity: its stable id, whether it has all rounds, and any forced promotion."""

from __future__ import annotations

import json
import re
import secrets
from dataclasses import dataclass, replace
from functools import cache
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
from synchronizer_server.store.paths import StorePaths

_ID: Final = re.compile(r"[0-9a-f]{16}")
_NO_BOOT: Final = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class Flags:
    """The changing part of an identity.

    Attributes:
        in_sync: see `StoreIdentity.in_sync`.
        forced_term: see `StoreIdentity.forced_term`.
        unsynced_in_boot: the boot whose page cache may hold rounds that the disk lacks; empty if
            every round is synced.
    """

    in_sync: bool = True
    forced_term: int = 0
    unsynced_in_boot: str = ""


class StoreIdentity:
    """The file ``identity.json`` of a store, which is created if it is missing.

    Each change is durable, or raises DilocoError ``STORAGE_FAILED`` or ``DISK_FULL``.

    Args:
        root: directory of the store.
        defers_sync: whether this process acknowledges or publishes rounds without syncing them.
        originals: receives the file's contents at every change.
        boot: identifies the machine's current boot; by default the kernel is asked.

    Raises:
        DilocoError: ``STORE_CORRUPT`` for an invalid file, ``STORAGE_FAILED``, ``DISK_FULL``.
    """

    def __init__(
        self,
        root: Path,
        *,
        defers_sync: bool = False,
        originals: FileContents | None = None,
        boot: str | None = None,
    ) -> None:
        self._originals = {} if originals is None else originals
        self._path = root / "identity.json"
        self._defers_sync = defers_sync
        self._boot = boot or boot_id()
        make_directory(root)
        data = read_if_exists(self._path)
        if data is None:
            self.store_id = secrets.token_hex(8)
            self._flags = Flags()
            self._write(self._flags)
        else:
            self.store_id, self._flags = self._read(data)
            self._originals[self._path] = (data,)
        # The first record is always synced, so an empty store has lost nothing.
        is_empty = self.may_have_lost_rounds and not StorePaths(root, 0).records()
        if is_empty or (defers_sync and not self._flags.unsynced_in_boot):
            self.mark_complete()

    @property
    def in_sync(self) -> bool:
        """Whether the store last had every published round. True if it never followed a leader."""
        return self._flags.in_sync

    def set_in_sync(self, in_sync: bool) -> None:
        """Records whether the store is in sync."""
        self._change(replace(self._flags, in_sync=in_sync))

    @property
    def forced_term(self) -> int:
        """The term that this store leads by forced promotion; 0 for none."""
        return self._flags.forced_term

    def set_forced_term(self, term: int) -> None:
        """Records the term of a forced promotion; 0 clears it."""
        self._change(replace(self._flags, forced_term=term))

    @property
    def may_have_lost_rounds(self) -> bool:
        """Whether the store may have lost rounds in a power cut, though Redis lists it in sync.

        A lost round may leave no trace, so every restart of the machine counts as a power cut.
        """
        boot = self._flags.unsynced_in_boot
        return bool(boot) and boot != self._boot

    def mark_rounds_lost(self) -> None:
        """Sets `may_have_lost_rounds`, for a power cut on the machine of a shard."""
        self._change(replace(self._flags, unsynced_in_boot=_NO_BOOT))

    def mark_complete(self) -> None:
        """Clears `may_have_lost_rounds`, once the store has its leader's newest round."""
        self._change(replace(self._flags, unsynced_in_boot=self._boot if self._defers_sync else ""))

    def mark_leading(self) -> None:
        """Records that the store has begun a term, so that its rounds now define the run."""
        self.set_in_sync(True)
        self.mark_complete()

    def rewrite(self) -> None:
        """Writes the file again unchanged, which shows whether the disk takes writes."""
        self._write(self._flags)

    def _change(self, flags: Flags) -> None:
        if flags != self._flags:
            self._write(flags)
            self._flags = flags  # only after the write, so that a failed one is retried

    def _write(self, flags: Flags) -> None:
        fields: dict[str, object] = {"store_id": self.store_id, "in_sync": flags.in_sync}
        # These are omitted if empty, so that releases without them can read the file.
        if flags.forced_term:
            fields["word_term"] = flags.forced_term
        if flags.unsynced_in_boot:
            fields["unsynced_in_boot"] = flags.unsynced_in_boot
        write_durably(self._path, data := json.dumps(fields).encode())
        self._originals[self._path] = (data,)

    def _read(self, data: bytes) -> tuple[str, Flags]:
        try:
            value = json.loads(data)
            store_id = value["store_id"]
            in_sync = value["in_sync"]
            forced_term = value.get("word_term", 0)
            boot = value.get("unsynced_in_boot", "")
            is_term = type(forced_term) is int and 0 <= forced_term <= MAX_COUNT
            are_typed = isinstance(in_sync, bool) and isinstance(boot, str)
            if not (are_typed and is_term and _ID.fullmatch(store_id)):
                raise ValueError("a field has an invalid value")
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise DilocoError(
                Reason.STORE_CORRUPT,
                f"{self._path} is damaged ({error}); remove it if this store was never out of "
                "sync, or start with an empty store, which the leader will fill",
                path=self._path,
            ) from error
        return store_id, Flags(in_sync=in_sync, forced_term=forced_term, unsynced_in_boot=boot)


@cache
def boot_id() -> str:
    """Returns the id of the kernel's current boot, or a random id if it provides none."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return secrets.token_hex(16)
