"""Reads the fragments of a store or snapshot that a hub without shards wrote before release 0.9.0.

    term-00000001/fragment-0003-0000000099.safetensors     a checkpoint
    term-00000001/gradient-0003-0000000123.bin             a log entry

These files do not say how they belong together. The record names them, with the size and the
checksum of each checkpoint. In a snapshot, they all lie in its one folder.
"""

import re
from collections.abc import Callable
from io import BufferedIOBase
from pathlib import Path
from typing import Final

import msgspec

from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.fragment_files import read_checkpoint, read_entry
from decoupled_diloco.storage.range_files import using

NAMED_FILE: Final = re.compile(r"(?:fragment|gradient)-\d{4,18}-(\d{10,18})\.(?:safetensors|bin)")
"""Matches the name of such a file, and captures its global step."""


class NamedFiles(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a record says about the files of one fragment.

    Attributes:
        term: the term whose directory holds the checkpoint.
        global_step: the global step of the checkpoint.
        num_bytes: its size.
        checksum: its XXH3 checksum.
        sha256: its checksum in release 0.1.0, which had no log.
        log: the term and the global step of each log entry after it.
    """

    term: int
    global_step: int
    num_bytes: int
    checksum: str = ""
    sha256: str = ""
    log: tuple[tuple[int, int], ...] = ()

    def paths(self, fragment: int, folder_of: Callable[[int], Path]) -> list[Path]:
        """Returns the checkpoint, then the entries. ``folder_of`` returns the folder of a term."""
        checkpoint = f"fragment-{fragment:04d}-{self.global_step:010d}.safetensors"
        entries = (
            folder_of(term) / f"gradient-{fragment:04d}-{global_step:010d}.bin"
            for term, global_step in self.log
        )
        return [folder_of(self.term) / checkpoint, *entries]

    def replay(
        self, paths: list[Path], open_path: Callable[[Path], BufferedIOBase]
    ) -> FragmentState:
        """Rebuilds the fragment from its `paths`. Raises as `using`."""
        with using(paths[0]), open_path(paths[0]) as content:
            state = read_checkpoint(content, self.num_bytes, self.checksum or self.sha256)
        for path in paths[1:]:
            with using(path), open_path(path) as content:
                state = read_entry(content).apply(state)
        return state
