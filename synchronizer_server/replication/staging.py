"""Assembles a leader's records on the standby, and validates all input.

A record arrives as one message, followed by the tensors of the fragments that the standby lacks, in
ascending order. Each fragment comes either as log entries, which are applied to the state in
memory, or as a whole state. The follower calls `RecordStager.record`, then for each tensor
`tensor`, `chunk` until that returns True, and `decode`. The last `decode` returns the `Transfer`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from decoupled_diloco.codecs import CHUNK_BYTES, Codec, Stager, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Floats, Sum
from decoupled_diloco.layout import Layout
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.outer.state import are_extra_names
from decoupled_diloco.outer_registry import MissingOptimizerError
from decoupled_diloco.rpc.claims import Claim, claim_from
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.storage.fragment_files import LogEntry
from decoupled_diloco.v1 import replication_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.records import LearnerTable, RoundRecord
from synchronizer_server.replication.messages import GRADIENT, MAX_ENTRIES, TENSOR_NAMES
from synchronizer_server.store.base import Entries
from synchronizer_server.store.record_json import record_from_json, table_from_json

LOSSLESS: Final = ("fp32", "fp32+zstd")


class WarmStates:
    """The newest received state of each fragment.

    A new state replaces the old one at once, before its record is complete, so catching up never
    holds a second copy of the model. If that record never arrives, the store still has the old one.

    Args:
        read: rebuilds a version of a fragment from the store.

    Attributes:
        unusable: fragments to which a log entry could not be applied. The leader is asked for
            their whole states, since the same entry would fail again.
    """

    def __init__(self, read: Callable[[int, Version], FragmentState]) -> None:
        self._read = read
        self._states: dict[int, tuple[Version, FragmentState]] = {}
        self.unusable: set[int] = set()

    def put(self, fragment: int, version: Version, state: FragmentState) -> None:
        """Replaces the state of a fragment."""
        self._states[fragment] = (version, state)

    def distrust(self, fragment: int) -> None:
        """Drops the state of a fragment, and marks the fragment as `unusable`."""
        self._states.pop(fragment, None)
        self.unusable.add(fragment)

    def take_all(self, versions: Sequence[Version]) -> dict[int, FragmentState]:
        """Returns one version of every fragment, as `get` does, and keeps no state."""
        try:
            return {fragment: self.get(fragment, x) for fragment, x in enumerate(versions)}
        finally:
            self._states.clear()

    def get(self, fragment: int, version: Version) -> FragmentState:
        """Returns a version of a fragment. Raises as `DiskStore.state_at` if it is not here."""
        held = self._states.get(fragment)
        if held is None or version != held[0]:
            self._states.pop(fragment, None)  # frees its memory before the read
            held = self._states[fragment] = (version, self._read(fragment, version))
        return held[1]


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    """A record, and the fragments that came with it.

    Attributes:
        fragments: states of some or all of its fragments, at the record's versions.
        entries: the log entry of each fragment that came as exactly one.
    """

    record: RoundRecord
    fragments: Mapping[int, FragmentState]
    entries: Entries = field(default_factory=dict)


class RecordStager:
    """Assembles records from a stream of messages, one at a time.

    Memory is bounded by the layout: no header can claim more than the fragment has, and log entries
    are applied as they arrive. The first invalid message ends the stream.

    Args:
        layout: the run's fragments and their sizes.
        claim: the leader's verified claim, which every record must carry.
        states: the states that log entries start from; receives each new state.
    """

    def __init__(self, layout: Layout, claim: Claim, states: WarmStates) -> None:
        self._layout = layout
        self._states = states
        self._claim = claim
        self._record: RoundRecord | None = None
        self._departed: LearnerTable | None = None
        self._num_due = 0
        self._fragments: dict[int, FragmentState] = {}
        self._entries: dict[int, LogEntry] = {}
        self._current: int | None = None  # the fragment that is incomplete
        self._vectors: dict[str, Floats] = {}
        self._header: pb.ReplicateTensor | None = None
        self._stager: Stager | None = None
        self._is_closed = False

    def close(self) -> None:
        """Ends the stream. A `decode` that still runs in its thread then replaces no state."""
        self._is_closed = True

    @property
    def idle(self) -> bool:
        """True between two records."""
        return self._record is None

    @property
    def num_bytes(self) -> int:
        """Bytes received of the current tensor."""
        return 0 if self._stager is None else self._stager.num_bytes

    def record(self, message: pb.ReplicateRecord) -> Transfer | None:
        """Starts a record; returns it at once if it has no tensors.

        Raises:
            DilocoError: the message is invalid or out of order.
        """
        if self._record is not None:
            raise DilocoError(
                Reason.TRUNCATED, "a record started before the one before it was complete"
            )
        if claim_from(message.claim) != self._claim:
            raise DilocoError(Reason.BAD_CLAIM, "a record came under another claim of leadership")
        try:
            record = record_from_json(message.record_json)
            if message.HasField("departed_json"):
                text = message.departed_json
                self._departed = table_from_json(text) if text else None
        except DilocoError as error:
            if error.reason is Reason.STORE_TOO_NEW:
                raise DilocoError(
                    Reason.PROTOCOL_MISMATCH,
                    f"the leader's record cannot be stored here: {error.message}; upgrade the "
                    "standby first, the leader last",
                ) from error
            raise malformed(f"a record that cannot be read: {error.message}") from error
        self._check_record(message, record)
        if message.num_tensors > MAX_ENTRIES * self._layout.num_fragments:
            raise malformed(f"a record with {message.num_tensors} tensors")
        self._record = record if self._departed is None else record.with_departed(self._departed)
        self._num_due = message.num_tensors
        return self._complete()

    def _check_record(self, message: pb.ReplicateRecord, record: RoundRecord) -> None:
        expected: dict[str, tuple[object, object]] = {
            "run_id": (record.run_id, self._claim.run_id),
            "group": ((record.group, message.group), (0, 0)),
            "term": (record.term, self._claim.term),
            "global_step": (record.global_step, message.global_step),
            "number of fragments": (len(record.versions), self._layout.num_fragments),
            "layout_fingerprint": (record.layout_fingerprint, self._layout.fingerprint),
        }
        for name, (found, due) in expected.items():
            if found != due:
                raise malformed(f"a record whose {name} is {found!r}, not {due!r}")

    def tensor(self, message: pb.ReplicateTensor) -> None:
        """Starts a tensor.

        Raises:
            DilocoError: the message is invalid or out of order.
        """
        if self._record is None or self._num_due == 0:
            raise malformed("a tensor that belongs to no record")
        if self._stager is not None:
            raise DilocoError(
                Reason.TRUNCATED, "a tensor started before the one before it was complete"
            )
        fragment = message.fragment
        encoding = message.encoding
        if fragment >= self._layout.num_fragments:
            raise DilocoError(
                Reason.UNKNOWN_FRAGMENT,
                f"a tensor of fragment {fragment}; there are {self._layout.num_fragments}",
            )
        if message.name not in (due := self._due_names(fragment, message.name)):
            raise malformed(
                f"tensor {message.name[:40]!r} of fragment {fragment}; expected "
                f"{' or '.join(map(repr, due)) or None}"
            )
        if message.is_fresh and message.name != TENSOR_NAMES[0]:
            raise malformed(f"{message.name} of fragment {fragment} cannot be fresh")
        num_elements = self._layout.fragments[fragment].num_elements
        least, most = _codec_of(message, num_elements).payload_bounds(num_elements)
        if encoding.payload_bytes < least:
            raise malformed(
                f"a tensor of {encoding.payload_bytes} bytes; expected at least {least}"
            )
        self._stager = Stager(encoding.payload_bytes, encoding.digest, most)
        self._header = message

    def _due_names(self, fragment: int, name: str) -> tuple[str, ...]:
        """Returns the tensors of a fragment that may come next, with ``name`` if it is extra."""
        if self._current is not None:
            if fragment != self._current:
                return ()
            names = [*self._vectors, name]
            if names[2:] and are_extra_names(names[2:]):
                return (name,)
            return (TENSOR_NAMES[min(len(self._vectors), 2)] if self._vectors else GRADIENT,)
        if fragment <= max(self._fragments, default=-1):
            return ()
        return (TENSOR_NAMES[0], GRADIENT)

    def chunk(self, chunk: types_pb2.Chunk) -> bool:
        """Adds a chunk; returns True once the tensor is complete and ready for `decode`.

        Raises:
            DilocoError: the chunk is out of order.
        """
        if self._stager is None or self._header is None:
            raise malformed("a chunk that belongs to no tensor")
        data = chunk.data  # every access copies
        if not 0 < len(data) <= CHUNK_BYTES:
            raise malformed(f"a chunk of {len(data)} bytes; expected 1 to {CHUNK_BYTES}")
        self._stager.add(chunk.offset_bytes, data)
        return self._stager.num_bytes == self._header.encoding.payload_bytes

    def decode(self) -> Transfer | None:
        """Decodes and checks a complete tensor; returns the record after its last tensor.

        It is slow, so call it off the event loop.

        Raises:
            DilocoError: CORRUPT, NON_FINITE, or DIGEST_MISMATCH where a published copy is not the
                one of the record, or a log entry cannot be applied.
        """
        assert self._stager is not None, "complete"
        assert self._header is not None, "complete"
        header = self._header
        payload = self._stager.finish()
        self._header = self._stager = None
        self._num_due -= header.name in (*TENSOR_NAMES, GRADIENT)
        if header.name == GRADIENT:
            self._apply(header, payload)
        else:
            self._collect(header, payload)
        return self._complete()

    def _apply(self, header: pb.ReplicateTensor, payload: memoryview) -> None:
        assert self._record is not None, "under way"
        fragment = header.fragment
        entry = _entry_of(header, payload)
        try:
            state = entry.apply(self._states.get(fragment, entry.base))
        except MissingOptimizerError:
            raise
        except (ValueError, DilocoError) as error:
            self._states.distrust(fragment)
            why = error.message if isinstance(error, DilocoError) else str(error)
            raise _mismatch(fragment, why) from error
        is_first = self._current is None
        self._current = fragment
        self._keep(fragment, entry.result, state)
        if entry.result == self._record.versions[fragment]:
            self._fragments[fragment] = state
            self._current = None
            if is_first:
                self._entries[fragment] = entry

    def _collect(self, header: pb.ReplicateTensor, payload: memoryview) -> None:
        assert self._record is not None, "under way"
        fragment = header.fragment
        encoding = header.encoding
        vector = get_codec(encoding.codec).decode(payload, encoding.num_elements)
        if not np.isfinite(Sum(vector).norms()).all():
            raise DilocoError(
                Reason.NON_FINITE, f"{header.name} of fragment {fragment} holds NaN or infinity"
            )
        self._current = fragment
        self._vectors[header.name] = vector
        if header.is_fresh:
            state = FragmentState.seeded(vector)
        elif header.name == TENSOR_NAMES[-1]:
            state = FragmentState.from_named(self._vectors)
        else:
            return
        version = self._record.versions[fragment]
        if not state.is_version(version):
            raise _mismatch(fragment, f"its published copy is not version {version}")
        self._keep(fragment, version, state)
        self._fragments[fragment] = state
        self._current = None
        self._vectors = {}

    def _keep(self, fragment: int, version: Version, state: FragmentState) -> None:
        if not self._is_closed:
            self._states.put(fragment, version, state)

    def _complete(self) -> Transfer | None:
        if self._record is None or self._num_due > 0:
            return None
        if self._current is not None:
            raise DilocoError(
                Reason.TRUNCATED, f"a record ended before fragment {self._current} was complete"
            )
        transfer = Transfer(record=self._record, fragments=self._fragments, entries=self._entries)
        self._record = None
        self._fragments = {}
        self._entries = {}
        return transfer


def _codec_of(message: pb.ReplicateTensor, num_elements: int) -> Codec:
    """Returns the codec of a tensor, after checking its header."""
    encoding = message.encoding
    if message.name == GRADIENT:
        return _entry_of(message, b"").step.gradient_codec
    if encoding.num_elements != num_elements:
        raise malformed(
            f"a tensor of fragment {message.fragment} with {encoding.num_elements} elements; it "
            f"has {num_elements}"
        )
    if encoding.codec not in LOSSLESS:
        raise DilocoError(
            Reason.CODEC_MISMATCH,
            f"a tensor in codec {encoding.codec[:40]!r}; only {' and '.join(LOSSLESS)} are "
            "lossless",
        )
    return get_codec(encoding.codec)


def _entry_of(message: pb.ReplicateTensor, payload: bytes | memoryview) -> LogEntry:
    try:
        entry = LogEntry.parse(message.entry_header, payload)
    except ValueError as error:
        raise malformed(f"a log entry that cannot be read: {error}") from error
    if entry.checksum != message.encoding.digest.hex() or len(message.encoding.digest) != 16:
        raise malformed("a log entry whose checksum is not that of its gradient")
    return entry


def _mismatch(fragment: int, why: str) -> DilocoError:
    return DilocoError(
        Reason.DIGEST_MISMATCH,
        f"fragment {fragment} does not match the leader's record: {why}; it is sent again",
        fragment=fragment,
    )
