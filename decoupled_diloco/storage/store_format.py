"""The names and checksums of a store on disk, shared by its writer and by read-only readers."""

import hashlib
import json
import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, Strategy, TensorSpec, build_layout
from decoupled_diloco.values.canonical import canonical_object

STORE_FORMAT: Final = 1
"""Format of the run's description, buffers, data positions and manifests."""

LOG_FORMAT: Final = 2
"""Format of log entries."""

SHARDED_FORMAT: Final = 3
"""Format of the checkpoints of ranges, and of the other files that shards read."""

RECORD_FORMAT: Final = 5
"""Format of record files. `StoredRound.decode` reads the earlier ones too."""

EXPORT_NAMES_KEY: Final = "export_names"
"""Optional key in a run's description: the ``export_names_json`` of its first join."""

STORES_OF_A_RUN: Final = ("store", "store-1")
RUN_FILE: Final = "run.json"
BUFFERS_FILE: Final = "buffers.bin"
POSITIONS_FILE: Final = "positions.json"
CURVES_FILE: Final = "curves.json"
CHRONICLE_FILE: Final = "chronicle.json"
RESTORING_FILE: Final = "restoring.json"
"""File of a term that points to a restored snapshot, until the shards have loaded that."""
LOG_FOLDER: Final = "log"
"""Folder of a group with the log of a synchronizer without shards."""
SHARDS_FOLDER: Final = "shards"
"""Folder of a store in which the stores of its shards are looked for."""

TERM_NAME: Final = re.compile(r"term-(\d{8,18})")
RECORD_NAME: Final = re.compile(r"round-(\d{10,18})\.json")
DEPARTED_NAME: Final = re.compile(r"departed-[0-9a-f]{64}\.json")

_CHECKSUM: Final = "checksum"


def group_name(group: int) -> str:
    """Name of the directory of a group of fragments."""
    return f"group-{group:03d}"


def term_name(term: int) -> str:
    """Name of the directory of a term."""
    return f"term-{term:08d}"


def record_name(global_step: int) -> str:
    """Name of the file of a round record."""
    return f"round-{global_step:010d}.json"


def departed_name(digest: str) -> str:
    """Name of the file of a term's departed learners, given the SHA-256 of its content."""
    return f"departed-{digest}.json"


def seal(content: Mapping[str, object]) -> bytes:
    """Returns one line of canonical JSON: the content, and its SHA-256 under ``checksum``."""
    # The keys are sorted, so the checksum goes between two halves that are encoded only once.
    before = _members({key: value for key, value in content.items() if key < _CHECKSUM})
    after = _members({key: value for key, value in content.items() if key > _CHECKSUM})
    checksum = hashlib.sha256(_object_of(before, after)).hexdigest()
    return _object_of(before, _members({_CHECKSUM: checksum}), after) + b"\n"


def _members(content: Mapping[str, object]) -> bytes:
    """Returns a JSON object without its braces."""
    return canonical_object(content)[1:-1].encode()


def _object_of(*members: bytes) -> bytes:
    return b"{" + b",".join(filter(None, members)) + b"}"


def unseal(data: bytes, formats: tuple[int, ...] = (STORE_FORMAT,)) -> dict[str, Any]:
    """Returns the content of what `seal` wrote in one of the formats. Any change is damage.

    Raises:
        DilocoError: STORE_CORRUPT; STORE_TOO_NEW for the format of a later release.
    """
    try:
        content = dict(json.loads(data))
        content.pop(_CHECKSUM, None)
        is_intact = seal(content) == data
    except (ValueError, TypeError, RecursionError) as error:
        raise DilocoError(Reason.STORE_CORRUPT, f"it is not a JSON object ({error})") from error
    if not is_intact:
        raise DilocoError(Reason.STORE_CORRUPT, "its checksum does not match its contents")
    found = content.get("format")
    if type(found) is int and found > formats[-1]:
        raise DilocoError(
            Reason.STORE_TOO_NEW,
            f"format is {found}, and this version reads {formats[-1]}: a newer version wrote it; "
            "start that version again, or restore a snapshot that this one wrote",
            field="format",
        )
    if found not in formats:
        raise DilocoError(
            Reason.STORE_CORRUPT, f"format: {found!r} is not the known format {formats[-1]}"
        )
    return content


def described_tensors(layout: Mapping[str, Any]) -> list[TensorSpec]:
    """Reads the tensors from the ``layout`` entry of a run's description.

    Raises:
        KeyError, TypeError, ValueError: where the entry is malformed.
    """
    try:
        return msgspec.convert(layout["tensors"], list[TensorSpec])
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from error


def described_layout(layout: Mapping[str, Any]) -> Layout:
    """Rebuilds the ``layout`` entry of a run's description. Raises as `described_tensors`."""
    return build_layout(
        described_tensors(layout),
        strategy=Strategy(layout["strategy"]),
        num_fragments=layout["num_fragments"],
        overlap=0,
    )


def unshared_parameters(description: Mapping[str, Any]) -> tuple[str, ...]:
    """Names of the frozen parameters whose values the run does not hold."""
    return tuple(entry["name"] for entry in description.get("frozen", ()) if not entry["shared"])


def export_names(description: Mapping[str, Any]) -> str:
    """How exports name the model's tensors, as JSON; empty if the first learner did not say."""
    return str(description.get(EXPORT_NAMES_KEY, ""))
