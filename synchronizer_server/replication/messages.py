"""The messages of replication.

A record comes first, and then its fragments in ascending order. A fragment is one or more log
entries, or three tensors in the order of `TENSOR_NAMES`, or only the first of them if it is fresh.
Each of these is a header and chunks of at most 1 MiB.
"""

import asyncio
import os
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Final

from decoupled_diloco.codecs import CHUNK_BYTES, Payload
from decoupled_diloco.codecs.chunks import payload_digest
from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, conflict
from decoupled_diloco.kernels import Floats, bytes_of
from decoupled_diloco.layout import AUTO
from decoupled_diloco.outer.state import MAX_EXTRA
from decoupled_diloco.protocol import PROTOCOL_VERSION, ProtocolRange, ours
from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.rpc.raw_chunks import raw_messages
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.fragment_files import LogEntry
from decoupled_diloco.v1 import replication_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.canonical import canonical_json
from synchronizer_server.compat.stores import FORMER_VALUES
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.strict_json import strict_json
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.record_json import record_to_json
from synchronizer_server.store.remembering import remembering_last
from synchronizer_server.store.run_layout import settings_for

TENSOR_NAMES: Final = ("published", "residual", "momentum")
GRADIENT: Final = "gradient"

MAX_ENTRIES: Final = 4 * (len(TENSOR_NAMES) + MAX_EXTRA)
"""More log entries of a fragment would be larger than its state, under any outer optimizer."""

_REPORTS_PER_TIMEOUT: Final = 4
SLOWEST_DISK_BYTES_PER_S: Final = 10e6
"""Applying and persisting cannot be observed, so they count as progress for a bounded time."""


class ProgressReporter:
    """Counts the bytes that a standby has received and not acknowledged."""

    def __init__(self) -> None:
        self._num_bytes = self._reported_bytes = 0
        self._credit_s = 0.0
        self._record_bytes: deque[int] = deque()

    def received(self, num_bytes: int) -> None:
        """Counts a chunk."""
        self._num_bytes += num_bytes
        self._credit_s += num_bytes / SLOWEST_DISK_BYTES_PER_S

    def completed(self) -> None:
        """Notes that a record has arrived whole."""
        self._record_bytes.append(self._num_bytes - sum(self._record_bytes))

    def fetched(self, num_bytes: int) -> None:
        """Counts bytes that shards have copied for the oldest record, or else for the next."""
        self.received(num_bytes)
        if self._record_bytes:
            self._record_bytes[0] += num_bytes

    def acknowledged(self) -> None:
        """Stops counting the oldest record. Later ones may have arrived while it was persisted."""
        self._num_bytes -= self._record_bytes.popleft()
        self._reported_bytes = 0
        self._credit_s = self._num_bytes / SLOWEST_DISK_BYTES_PER_S

    async def run(self, report: Callable[[int], Awaitable[None]], timeout_s: float) -> None:
        """Reports the count several times per timeout while there is progress, until cancelled."""
        interval_s = timeout_s / _REPORTS_PER_TIMEOUT
        while True:
            await asyncio.sleep(interval_s)
            if self._num_bytes == self._reported_bytes:
                self._credit_s -= min(interval_s, self._credit_s)
            if self._num_bytes >= CHUNK_BYTES and self._credit_s > 0:
                self._reported_bytes = self._num_bytes
                await report(self._num_bytes)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class EncodedTensor:
    """One tensor, encoded.

    Attributes:
        header: the message that announces it.
        payload: the bytes that its chunks carry.
    """

    header: pb.ReplicateResponse
    payload: Payload

    def messages(self) -> Iterator[pb.ReplicateResponse]:
        """Yields the header, then the chunks."""
        yield self.header
        yield from raw_messages(pb.ReplicateResponse, self.payload)


# -- the leader's side ----------------------------------------------------------------------------


def challenge_message(claim: Claim, nonce: bytes) -> pb.ReplicateResponse:
    """Returns the leader's claim and the nonce that the standby must sign."""
    spoken = ours()
    challenge = pb.ReplicateChallenge(
        claim=claim.to_proto(),
        nonce=nonce,
        protocol_version=spoken.oldest,
        newest_protocol_version=spoken.newest,
    )
    return pb.ReplicateResponse(challenge=challenge)


def run_message(
    claim: Claim,
    description: RunDescription | None,
    settings: RunSettings,
    *,
    proof: bytes,
    protocol: int = PROTOCOL_VERSION,
    shard_addresses: Sequence[str] = (),
) -> pb.ReplicateResponse:
    """Describes the run. The description is empty until the first learner joins.

    Args:
        claim: the leader's claim.
        description: description of the run, as the store keeps it.
        settings: settings of the run.
        proof: the leader's signature for this stream.
        protocol: the stream's protocol version.
        shard_addresses: the leader's shards, if it has any.
    """
    run = pb.ReplicateRun(
        claim=claim.to_proto(),
        description_json="" if description is None else _description_json(description),
        settings_json=canonical_json(_as_text(settings_for(description, settings))),
        proof=proof,
        protocol_version=protocol,
        shard_addresses=shard_addresses,
    )
    return pb.ReplicateResponse(run=with_flags(run))


def own_node() -> str:
    """Returns the Kubernetes node of this process, as the chart passes it; empty elsewhere."""
    return os.environ.get("KUBERNETES_NODE_NAME", "")


def record_message(
    claim: Claim, record: RoundRecord, num_tensors: int, departed_json: str | None = None
) -> pb.ReplicateResponse:
    """Announces a record, and the number of tensors and log entries that follow it."""
    message = pb.ReplicateRecord(
        claim=claim.to_proto(),
        group=record.group,
        global_step=record.global_step,
        record_json=record_to_json(record),
        num_tensors=num_tensors,
        departed_json=departed_json,
    )
    return pb.ReplicateResponse(record=with_flags(message))


def encode_tensor(
    fragment: int, name: str, vector: Floats, *, is_fresh: bool = False
) -> EncodedTensor:
    """Encodes a vector of a state, fp32 [n], without a copy. Call it off the event loop."""
    payload = bytes_of(vector).toreadonly()
    encoding = types_pb2.Encoding(
        codec="fp32",
        num_elements=len(vector),
        payload_bytes=len(payload),
        digest=payload_digest(payload),
    )
    header = pb.ReplicateTensor(fragment=fragment, name=name, encoding=encoding, is_fresh=is_fresh)
    return EncodedTensor(header=pb.ReplicateResponse(tensor=header), payload=payload)


def encode_entry(fragment: int, entry: LogEntry) -> EncodedTensor:
    """Encodes a log entry."""
    step = entry.step
    encoding = types_pb2.Encoding(
        codec=step.gradient_codec.name,
        payload_bytes=len(step.gradient),
        digest=bytes.fromhex(entry.checksum),
    )
    header = pb.ReplicateTensor(
        fragment=fragment, name=GRADIENT, encoding=encoding, entry_header=entry.header()
    )
    return EncodedTensor(header=pb.ReplicateResponse(tensor=header), payload=step.gradient)


# -- the standby's side ---------------------------------------------------------------------------


def check_settings(text: str, settings: RunSettings, leader: ProtocolRange) -> None:
    """Compares the leader's settings with ours.

    A setting that only a newer leader knows is ignored. One that the leader leaves out counts as
    its default, or its former one, because any other value would change the run at a failover.

    Args:
        text: the leader's settings, a JSON object.
        settings: the standby's settings.
        leader: the leader's protocol versions.

    Raises:
        DilocoError: MALFORMED; UsageError CONFIG_CONFLICT, naming the settings that differ.
    """
    mine = _as_text(settings)
    theirs = _as_text(RunSettings()) | dict(FORMER_VALUES)
    theirs |= _json_object(text, "settings of the run")
    if leader.newest > PROTOCOL_VERSION:
        theirs = {name: theirs[name] for name in mine}
    if settings.strategy == AUTO:
        mine["strategy"] = theirs["strategy"]
    different = [
        f"{name} is {mine.get(name, 'not known')} here and {theirs[name]} at the leader"
        for name in sorted(theirs)
        if name not in mine or mine[name] != theirs[name]
    ]
    if different:
        raise conflict(
            f"{'; '.join(different)}: start all synchronizers of a run with the same settings"
        )


def _as_text(settings: RunSettings) -> dict[str, object]:
    """Returns the settings as they travel. They are text, because JSON has no infinity."""
    values = asdict(settings)
    # Release 0.8.0 has other defaults for these, and a difference changes no round.
    values |= {"snapshot_every": max(settings.snapshot_every, 0)}
    values |= {"keep_snapshots": settings.keep_snapshots or 2}
    return {name: str(value) for name, value in values.items()}


def check_num_shards(of_leader: int, of_standby: int) -> None:
    """Raises UsageError CONFIG_CONFLICT unless both have as many shards; 0 stands for none."""
    if of_leader != of_standby:
        raise conflict(
            f"the leader has {of_leader or 'no'} shards and the standby {of_standby or 'none'}: "
            "give all synchronizers of a run the same number of --shard-addresses"
        )


_description_json = remembering_last(canonical_json)


@remembering_last
def description_from(text: str) -> RunDescription | None:
    """Reads the description of a run; None where it is not known yet.

    Raises:
        DilocoError: MALFORMED.
    """
    return _json_object(text, "description of the run") if text else None


def _json_object(text: str, what: str) -> dict[str, object]:
    try:
        value = strict_json(text, what)
    except DilocoError as error:
        raise malformed(error.message) from error
    if not isinstance(value, dict):
        raise malformed(f"the {what} is not a JSON object")
    return value
