"""The JSON files of a store: round records, the run's description and snapshot manifests.

Each is an object with a ``checksum``: SHA-256 of the canonical JSON of the rest.
"""

import dataclasses
import hashlib

import msgspec

from decoupled_diloco.storage.records import Durability as Durability  # noqa: PLC0414
from decoupled_diloco.storage.records import StoredRound, corrupt, read_file, require_keys
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.storage.store_format import RECORD_FORMAT, STORE_FORMAT, seal, unseal
from decoupled_diloco.values.canonical import Encoded
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.records import LearnerTable, RoundRecord
from synchronizer_server.store.base import Manifest, RunDescription
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.record_json import record_from_dict, record_to_json, table_from_json
from synchronizer_server.store.remembering import remembering_last

_read_table = remembering_last(table_from_json)


class Envelope(StoredRound[RoundRecord]):
    """The content of a record file, with the whole round record."""

    __slots__ = ()


def encode_run(run_id: str, description: RunDescription) -> bytes:
    """Returns the bytes of ``run.json``."""
    return seal({"format": STORE_FORMAT, "run_id": run_id, "description": description})


def decode_run(data: bytes) -> tuple[str, RunDescription]:
    """Returns run id and description.

    Raises:
        DilocoError: ``STORE_CORRUPT``.
    """
    content = require_keys(unseal(data), {"run_id", "description"})
    run_id = content["run_id"]
    description = content["description"]
    if not isinstance(run_id, str) or not isinstance(description, dict):
        raise corrupt("run_id is not text, or description is not an object")
    return run_id, description


def encode_record(envelope: Envelope) -> bytes:
    """Returns the bytes of a record file."""
    content = {
        "format": RECORD_FORMAT,
        "record": Encoded(record_to_json(envelope.record)),
        "durability": envelope.durability,
        "forced": envelope.forced,
        "num_shards": envelope.num_shards,
    }
    if envelope.named_files:  # A branch has copied a snapshot, and its files keep their names.
        content["files"] = msgspec.to_builtins(envelope.named_files)
    if envelope.departed:
        content["departed"] = envelope.departed
    return seal(content)


def decode_record(data: bytes, store: StorePaths | None = None) -> Envelope:
    """Reads a record file of a snapshot, or of a store together with its departed learners.

    Raises:
        DilocoError: ``STORE_CORRUPT``; ``STORE_LOST`` if the file of the departed is missing.
        OSError: that file cannot be read.
    """
    envelope = Envelope.decode(data, record_from_dict)
    if not envelope.departed:
        return envelope
    if store is None:
        raise corrupt("it lacks its departed learners, which only its store has")

    def decode_table(text: bytes) -> LearnerTable:
        if hashlib.sha256(text).hexdigest() != envelope.departed:
            raise corrupt("its checksum does not match its contents")
        return _read_table(text)

    table = read_file(store.departed(envelope.record.term, envelope.departed), decode_table)
    whole = envelope.record.with_departed(table)
    return dataclasses.replace(envelope, record=whole, departed="")  # type: ignore[arg-type]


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
    content = require_keys(unseal(data), keys)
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
        raise corrupt(f"it is not a snapshot manifest ({error})") from error
