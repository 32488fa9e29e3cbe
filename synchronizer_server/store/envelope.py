"""The JSON files of a store: round records, the run's description and snapshot manifests.

Each is an object with a ``checksum``: SHA-256 of the canonical JSON of the rest.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, cast, get_args

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.storage.fragment_log import FragmentLog
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.storage.store_format import (
    LOG_FORMAT,
    RECORD_FORMATS,
    SHARDED_FORMAT,
    STORE_FORMAT,
    seal,
    unseal,
)
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.manifest import Manifest

Durability = Literal["disk", "standby", "async"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Envelope:
    """A round record as it lies on disk.

    Attributes:
        record: the record.
        logs: the files of each fragment, in order.
        durability: with which setting it was written.
        forced: True where it was forced out, with all that it names, before it counted.
        num_shards: above 1 if that many shards hold the files; ``logs`` is then empty.
    """

    record: RoundRecord
    logs: tuple[FragmentLog, ...]
    durability: Durability
    forced: bool
    num_shards: int = 1


def _corrupt(what: str) -> DilocoError:
    return DilocoError(Reason.STORE_CORRUPT, what)


def _unseal(data: bytes, keys: set[str]) -> dict[str, Any]:
    """Returns the content of a sealed object with exactly these keys.

    Raises:
        DilocoError: ``STORE_CORRUPT``.
    """
    return _with_keys(unseal(data), keys)


def _with_keys(content: dict[str, Any], keys: set[str]) -> dict[str, Any]:
    if set(content) != keys | {"format"}:
        raise _corrupt(f"its keys are {sorted(content)}")
    return content


def encode_run(run_id: str, description: RunDescription) -> bytes:
    """Returns the bytes of ``run.json``."""
    return seal({"format": STORE_FORMAT, "run_id": run_id, "description": description})


def decode_run(data: bytes) -> tuple[str, RunDescription]:
    """Returns run id and description.

    Raises:
        DilocoError: ``STORE_CORRUPT``.
    """
    content = _unseal(data, {"run_id", "description"})
    run_id, description = content["run_id"], content["description"]
    if not isinstance(run_id, str) or not isinstance(description, dict):
        raise _corrupt("run_id is not text, or description is not an object")
    return run_id, description


def encode_record(envelope: Envelope) -> bytes:
    """Returns the bytes of a record file."""
    content: dict[str, object] = {
        "record": envelope.record.to_dict(),
        "durability": envelope.durability,
        "forced": envelope.forced,
    }
    if envelope.num_shards > 1:
        return seal({**content, "format": SHARDED_FORMAT, "num_shards": envelope.num_shards})
    files = [log.to_json() for log in envelope.logs]
    return seal({**content, "format": LOG_FORMAT, "files": files})


def decode_record(data: bytes) -> Envelope:
    """Reads a record file.

    Raises:
        DilocoError: ``STORE_CORRUPT``.
    """
    content = unseal(data, RECORD_FORMATS)
    is_sharded = content["format"] == SHARDED_FORMAT
    _with_keys(content, {"record", "durability", "forced", "num_shards" if is_sharded else "files"})
    if content["durability"] not in get_args(Durability):
        raise _corrupt(f"durability {content['durability']!r} is not known")
    if not isinstance(content["forced"], bool):
        raise _corrupt("forced is neither true nor false")
    num_shards = content.get("num_shards", 1)
    if is_sharded and not (type(num_shards) is int and 1 < num_shards <= MAX_SHARDS):
        raise _corrupt(f"num_shards is {num_shards!r}")
    record = RoundRecord.from_dict(content["record"])
    return Envelope(
        record=record,
        logs=() if is_sharded else _logs_from(content["files"], record),
        durability=cast("Durability", content["durability"]),
        forced=content["forced"],
        num_shards=num_shards,
    )


def _logs_from(files: object, record: RoundRecord) -> tuple[FragmentLog, ...]:
    if not isinstance(files, list):
        raise _corrupt("files is not a list")
    try:
        logs = tuple(FragmentLog.from_json(*item) for item in enumerate(files))
    except ValueError as error:
        raise _corrupt(str(error)) from error
    if len(logs) != len(record.versions) or not all(
        file.global_step == version.global_step and version.term <= file.term <= record.term
        for file, version in zip((log.files[-1] for log in logs), record.versions, strict=True)
    ):
        raise _corrupt("its files are not those of its versions")
    return logs


def encode_manifest(manifest: Manifest) -> bytes:
    """Returns the bytes of a snapshot's manifest."""
    participants = {k: [v.term, v.number] for k, v in manifest.participants.items()}
    return seal(
        {
            "format": STORE_FORMAT,
            "snapshot": str(manifest.name),
            "run_id": manifest.run_id,
            "group": manifest.group,
            "versions": list(manifest.versions),
            "participants": participants,
            "left_out": dict(manifest.left_out),
        }
    )


def decode_manifest(data: bytes) -> Manifest:
    """Reads a snapshot's manifest.

    Raises:
        DilocoError: ``STORE_CORRUPT``.
    """
    keys = {"snapshot", "run_id", "group", "versions", "participants", "left_out"}
    content = _unseal(data, keys)
    try:
        return Manifest(
            name=SnapshotName.parse(content["snapshot"]),
            run_id=str(content["run_id"]),
            group=int(content["group"]),
            versions=tuple(str(version) for version in content["versions"]),
            participants={
                str(k): Incarnation(int(term), int(number))
                for k, (term, number) in content["participants"].items()
            },
            left_out={str(k): str(v) for k, v in content["left_out"].items()},
        )
    except (TypeError, ValueError, AttributeError) as error:
        raise _corrupt(f"it is not a snapshot manifest ({error})") from error
