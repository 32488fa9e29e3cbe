"""A learner in NumPy that speaks docs/protocol.md, with none of this project's code but the stubs.

    diloco-synchronizer serve --store store --num-learners 1 --total-global-steps 48 &
    python examples/minimal_learner.py

It seeds or joins a run, pushes, applies updates, and outlives a restart of its synchronizer. To
stay short, it knows one address without TLS, fp32 tensors in a balanced layout, and codecs int4 and
fp32. It draws its own data. Unlike a real learner, it waits for the network between two steps.
`diloco run` cannot supervise it, because that follows the journal that a `Learner` writes.
"""

import contextlib
import hashlib
import json
import os
import queue
import threading
import time
import uuid
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import grpc
import numpy as np
import xxhash
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_status import rpc_status

from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2 as types
from decoupled_diloco.v1.synchronizer_pb2_grpc import SynchronizerServiceStub

BLOCK = 128
MIB = 1 << 20
JOIN_AGAIN = {"STALE_TERM", "UNKNOWN_LEARNER"}
TRY_AGAIN = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
    grpc.StatusCode.CANCELLED,
}

Weights = dict[str, np.ndarray]


# -- Bytes -------------------------------------------------------------------------------------


def lay_out(
    weights: Weights, embeddings: Collection[str], num_fragments: int
) -> tuple[list[list[str]], str]:
    """Returns the names in each fragment of the balanced layout, and its fingerprint."""

    def canonical(name: str) -> list[tuple[int, str]]:
        return [(int(word) if word.isdecimal() else -1, word) for word in name.split(".")]

    body = [name for name in weights if name not in embeddings]
    bins = [[] for _ in range(min(num_fragments - bool(embeddings), len(body)))]
    for name in sorted(body, key=lambda name: (-weights[name].nbytes, name)):
        min(bins, key=lambda names: sum(weights[x].nbytes for x in names)).append(name)
    fragments = [sorted(names, key=canonical) for names in (embeddings, *bins) if names]
    rows = [
        [name, weights[name].shape, "float32", "embedding" if name in embeddings else "body", []]
        for name in sorted(weights, key=canonical)
    ]
    text = json.dumps(["layout/1", "balanced", len(fragments), rows], separators=(",", ":"))
    return fragments, hashlib.sha256(text.encode()).hexdigest()


def digest(vector: np.ndarray) -> bytes:
    """Returns the digest that names a version of a fragment."""
    data = encode(vector, "fp32")
    slabs = (xxhash.xxh3_128_digest(data[at : at + MIB]) for at in range(0, len(data), MIB))
    return xxhash.xxh3_128_digest(b"".join(slabs)) + b"xxh3-128/slabs/1"


def encode(vector: np.ndarray, codec: str) -> bytes:
    """Returns the payload of a finite fp32 [n]."""
    if codec == "fp32":
        return vector.astype("<f4").tobytes()
    blocks = np.pad(vector, (0, -len(vector) % BLOCK)).reshape(-1, BLOCK)
    exact = np.maximum(np.abs(blocks).max(axis=1) / 7, np.finfo(np.float32).tiny)
    scales = exact.view(np.uint32) >> 16  # bf16 is the upper half of fp32.
    codes = (np.rint(blocks / (scales << 16).view(np.float32)[:, None]) + 8).astype(np.uint8)
    low, high = np.split(codes, 2, axis=1)
    return scales.astype("<u2").tobytes() + (low | high << 4).tobytes()


def decode(payload: bytes, codec: str, size: int) -> np.ndarray:
    """Returns the fp32 [size] of a payload."""
    if codec == "fp32":
        return np.frombuffer(payload, "<f4")
    num_blocks = -(-size // BLOCK)
    scales = (np.frombuffer(payload, "<u2", num_blocks).astype(np.uint32) << 16).view(np.float32)
    pairs = np.frombuffer(payload, np.uint8, offset=2 * num_blocks).reshape(num_blocks, -1)
    levels = np.concatenate([pairs & 15, pairs >> 4], axis=1).astype(np.float32) - 8
    return (levels * scales[:, None]).ravel()[:size]


# -- The protocol ------------------------------------------------------------------------------


class Accepted(NamedTuple):
    """The weights of a push that a round has accepted."""

    term: int
    global_step: int
    vector: np.ndarray


@dataclass
class Fragment:
    """Some of the model's tensors, their published copy, and the work that is not merged yet."""

    tensors: list[np.ndarray]
    version: types.Version | None = None
    published: np.ndarray | None = None
    accepted: Accepted | None = None
    num_steps: int = 0
    num_tokens: int = 0

    def read(self) -> np.ndarray:
        """Returns a copy of the tensors, end to end."""
        return np.concatenate([tensor.ravel() for tensor in self.tensors])

    def write(self, vector: np.ndarray) -> None:
        """Undoes `read`."""
        for tensor in self.tensors:
            tensor[...] = vector[: tensor.size].reshape(tensor.shape)
            vector = vector[tensor.size :]

    def apply(self, header: pb.UpdateHeader, payload: bytes, *, keeps_steps: bool) -> None:
        """Verifies an update, and writes it into the tensors."""
        result = header.result
        vector = decode(payload, header.encoding.codec, header.encoding.num_elements)
        if header.kind == pb.UPDATE_KIND_DELTA:
            vector = self.published + vector
        if digest(vector) != result.digest:
            raise ConnectionError(f"the update of fragment {header.fragment} has a wrong digest")
        own = self.accepted
        if keeps_steps and own and (own.term, own.global_step) == (result.term, result.global_step):
            self.write((self.read() - own.vector) + vector)
        else:
            self.write(vector)
            self.num_steps = self.num_tokens = 0
        self.published = vector
        self.version = result
        self.accepted = None


class Streams:
    """The calls Report and Watch. Their responses and errors queue up in ``inbox``."""

    def __init__(
        self,
        stub: SynchronizerServiceStub,
        hello: pb.ReportHello,
        watch: pb.WatchRequest,
        beat_s: float,
    ) -> None:
        self.inbox = queue.SimpleQueue()
        self.reports = queue.SimpleQueue()
        self.reports.put(pb.ReportRequest(hello=hello))
        self._calls = [
            stub.Report(iter(lambda: self._next_report(beat_s), None)),
            stub.Watch(watch),
        ]
        for call in self._calls:
            threading.Thread(target=self._receive, args=[call], daemon=True).start()

    def close(self) -> None:
        """Ends both calls."""
        self.reports.put(None)
        for call in self._calls:
            call.cancel()

    def _next_report(self, beat_s: float) -> pb.ReportRequest | None:
        try:
            return self.reports.get(timeout=beat_s)
        except queue.Empty:
            return pb.ReportRequest(heartbeat=pb.Heartbeat())

    def _receive(self, call: Iterator[pb.ReportResponse | pb.WatchResponse]) -> None:
        try:
            for response in call:
                if kind := response.WhichOneof("kind"):
                    self.inbox.put(getattr(response, kind))
            self.inbox.put(ConnectionError("the synchronizer ended a stream"))
        except grpc.RpcError as error:
            self.inbox.put(error)


class MinimalLearner:
    """Connects fp32 arrays, which the caller trains in place, to a run.

    Creating it waits until they hold the run's weights. Methods raise ``grpc.RpcError`` if the
    synchronizer refuses or fences the learner, and ``ValueError`` for a run that it cannot serve.
    """

    def __init__(
        self,
        channel: grpc.Channel,
        learner_id: str,
        weights: Weights,
        embeddings: Collection[str] = (),
    ) -> None:
        self.fragments: list[Fragment] = []
        self.local_step = 0
        self.global_step = -1
        self.grant = pb.JoinResponse()
        self._stub = SynchronizerServiceStub(channel)
        self._id = learner_id
        self._weights = weights
        self._embeddings = embeddings
        self._request_id = uuid.uuid4().hex
        self._must_join = True
        self._streams: Streams | None = None
        self._last_step: int | None = None
        self._header = pb.UpdateHeader()
        self._payload = bytearray()
        while self.global_step < 0:
            self.serve(wait_s=0.1)

    @property
    def finished(self) -> bool:
        """Whether the run's last update has arrived, or an operator has drained this learner."""
        return self._last_step is not None and self.global_step >= self._last_step

    def step(self, num_tokens: int, loss: float) -> None:
        """Counts and reports an inner step. Call `serve` before the next one."""
        self.local_step += 1
        for fragment in self.fragments:
            fragment.num_steps += 1
            fragment.num_tokens += num_tokens
        if self._streams is not None:
            step = pb.InnerStep(clock=self._clock(), num_steps=1, num_tokens=num_tokens, loss=loss)
            self._streams.reports.put(pb.ReportRequest(inner_step=step))

    def serve(self, wait_s: float = 0.0) -> None:
        """Connects if necessary, and handles the messages that arrive within ``wait_s`` seconds."""
        deadline = time.monotonic() + wait_s
        try:
            if self._streams is None:
                self._connect()
            while not self.finished:
                self._handle(self._streams.inbox.get(timeout=max(deadline - time.monotonic(), 0)))
        except queue.Empty:
            pass
        except (grpc.RpcError, ConnectionError) as error:
            self._disconnect()
            reason = str(error)
            if isinstance(error, grpc.RpcError):
                reason = read_reason(error)
                if reason not in JOIN_AGAIN and error.code() not in TRY_AGAIN:
                    raise
            self._must_join |= reason in JOIN_AGAIN or self.global_step < 0
            print(f"{self._id} reconnects: {reason}")
            time.sleep(0.2)

    def leave(self) -> None:
        """Leaves the run, with the published copy in the weights."""
        for fragment in self.fragments:
            fragment.write(fragment.published)
        try:
            self._stub.Leave(pb.LeaveRequest(**self._sender(), reason="done"), timeout=10)
        except grpc.RpcError as error:
            print(f"{self._id} leaves unannounced: {read_reason(error)}")
        self._disconnect()

    def _connect(self) -> None:
        if self._must_join:
            self._join()
            self._must_join = False
        watch = pb.WatchRequest(
            watcher_id=self._id,
            incarnation=self.grant.incarnation,
            held=self._held(),
            checks_xxh3=True,
        )
        beat_s = self.grant.settings.heartbeat_interval_seconds
        self._streams = Streams(self._stub, pb.ReportHello(**self._sender()), watch, beat_s)

    def _disconnect(self) -> None:
        if self._streams is not None:
            self._streams.close()
        self._streams = None

    def _join(self) -> None:
        request = pb.JoinRequest(
            protocol_version=2,
            learner_id=self._id,
            request_id=self._request_id,
            run_id=self.grant.settings.run_id,
            run_uid=self.grant.origin.run_uid,
            held=self._held(),
            release="minimal",
            follows_tokens=True,  # A constant learning rate fits any length.
        )
        for name, tensor in self._weights.items():
            role = "TENSOR_ROLE_EMBEDDING" if name in self._embeddings else "TENSOR_ROLE_BODY"
            request.tensors.add(name=name, shape=tensor.shape, dtype=tensor.dtype.name, role=role)
        self.grant = self._stub.Join(request)
        settings = self.grant.settings
        layout, fingerprint = lay_out(self._weights, self._embeddings, settings.num_fragments)
        if fingerprint != self.grant.layout_fingerprint:
            raise ValueError("this learner needs fp32 weights, and a run with --strategy balanced")
        if {settings.codec_up, settings.codec_down} - {"int4", "fp32"}:
            raise ValueError("this learner needs a run with --codec int4 or fp32")
        if not self.fragments:
            self.fragments = [Fragment([self._weights[x] for x in names]) for names in layout]
        self.local_step = max(self.local_step, self.grant.local_step)
        for index, fragment in enumerate(self.fragments if self.grant.seed else []):
            header = pb.PushHeader(**self._sender(), kind=pb.PUSH_KIND_SEED, fragment=index)
            if self._push(header, fragment.read(), "fp32").outcome != pb.PUSH_OUTCOME_ACCEPTED:
                raise ConnectionError("the seed was not accepted")

    def _handle(self, message: object) -> None:
        match message:
            case Exception():
                raise message
            case pb.Pull():
                self._answer(message)
            case pb.UpdateHeader():
                self._header = message
                self._payload = bytearray()
            case types.Chunk():
                self._payload += message.data
                if len(self._payload) == self._header.encoding.payload_bytes:
                    keeps_steps = json.loads(self.grant.settings.others_json)["recipe"] != "classic"
                    fragment = self.fragments[self._header.fragment]
                    fragment.apply(self._header, bytes(self._payload), keeps_steps=keeps_steps)
            case pb.CaughtUp():
                self.global_step = message.clock.own_step
            case pb.Donate():  # A hello without an encoding declines.
                hello = pb.RecoverHello(
                    **self._sender(), donor=True, recovery_id=message.recovery_id
                )
                with contextlib.suppress(grpc.RpcError):  # The call ends with NO_DONOR.
                    list(self._stub.Recover(iter([pb.RecoverRequest(hello=hello)])))
            case pb.Quarantine():
                print(f"{self._id}: quarantine: {message.reason or 'over'}")
            case pb.Stop():
                self._last_step = message.global_step
            case pb.Drain():
                self._last_step = 0
            case pb.NotLeading():
                raise ConnectionError("NOT_LEADING")

    def _answer(self, pull: pb.Pull) -> None:
        fragment = self.fragments[pull.fragment]
        key = {"global_step": pull.global_step, "fragment": pull.fragment}
        awaits_update = fragment.accepted is not None and fragment.accepted.term == pull.term
        if awaits_update or not fragment.num_steps:
            declined = pb.PullDeclined(**key, reason="NOT_READY")
            self._streams.reports.put(pb.ReportRequest(pull_declined=declined))
            return
        header = pb.PushHeader(
            **self._sender(),
            **key,
            kind=pb.PUSH_KIND_OUTER_GRADIENT,
            term=pull.term,
            base=fragment.version,
            local_step=self.local_step,
            num_steps=fragment.num_steps,
            num_tokens=fragment.num_tokens,
        )
        now = fragment.read()
        response = self._push(header, fragment.published - now, self.grant.settings.codec_up)
        if response.outcome == pb.PUSH_OUTCOME_ACCEPTED:
            fragment.num_steps = fragment.num_tokens = 0
            if response.reason != "DUPLICATE":  # Otherwise the round has an earlier copy.
                fragment.accepted = Accepted(pull.term, pull.global_step, now)

    def _push(self, header: pb.PushHeader, vector: np.ndarray, codec: str) -> pb.PushResponse:
        if not np.isfinite(vector).all():
            raise ValueError("the weights are not finite; lower the learning rate")
        payload = encode(vector, codec)
        header.encoding.codec = codec
        header.encoding.num_elements = len(vector)
        header.encoding.payload_bytes = len(payload)
        header.encoding.digest = xxhash.xxh3_128_digest(payload)
        while True:
            requests = [pb.PushRequest(header=header)]
            for at in range(header.offset_bytes, len(payload), MIB):
                chunk = types.Chunk(offset_bytes=at, data=payload[at : at + MIB])
                requests.append(pb.PushRequest(chunk=chunk))
            response = self._stub.Push(iter(requests))
            if response.outcome != pb.PUSH_OUTCOME_RESUME:
                break
            header.offset_bytes = response.staged_bytes
        if response.outcome != pb.PUSH_OUTCOME_ACCEPTED:
            print(f"{self._id}: a push was not merged: {response.reason}: {response.message}")
        return response

    def _sender(self) -> dict[str, object]:
        return {
            "learner_id": self._id,
            "incarnation": self.grant.incarnation,
            "clock": self._clock(),
        }

    def _clock(self) -> types.Clock:
        return types.Clock(
            sender=self._id,
            term=self.grant.claim.term,
            own_step=self.local_step,
            known_global_steps=[held.version.global_step for held in self._held()],
        )

    def _held(self) -> list[types.FragmentVersion]:
        return [
            types.FragmentVersion(fragment=index, version=fragment.version)
            for index, fragment in enumerate(self.fragments)
            if fragment.version is not None
        ]


def read_reason(error: grpc.RpcError) -> str:
    """Returns the synchronizer's reason code, or else gRPC's status."""
    status = rpc_status.from_call(error)
    info = ErrorInfo()
    if status is not None and any(detail.Unpack(info) for detail in status.details):
        return info.reason
    return error.code().name


# -- A model to train --------------------------------------------------------------------------

BATCH_SIZE = 64


def build_model() -> Weights:
    """Returns the weights of PyTorch's ``Sequential(Linear(8, 32), Tanh(), Linear(32, 8))``."""
    random = np.random.default_rng(0)
    shapes = {"0.weight": (32, 8), "0.bias": (32,), "2.weight": (8, 32), "2.bias": (8,)}
    return {name: random.normal(0, 0.2, shape).astype(np.float32) for name, shape in shapes.items()}


def train_step(weights: Weights, random: np.random.Generator) -> float:
    """Takes a step of SGD towards the sine of each input, and returns the mean squared error."""
    inputs = random.standard_normal((BATCH_SIZE, 8), np.float32)
    hidden = np.tanh(inputs @ weights["0.weight"].T + weights["0.bias"])
    errors = hidden @ weights["2.weight"].T + weights["2.bias"] - np.sin(inputs)
    hidden_errors = errors @ weights["2.weight"] * (1 - hidden**2)
    for layer, below, above in (("0", inputs, hidden_errors), ("2", hidden, errors)):
        weights[f"{layer}.weight"] -= 0.05 * above.T @ below / BATCH_SIZE
        weights[f"{layer}.bias"] -= 0.05 * above.mean(axis=0)
    return float(np.mean(errors**2))


def main() -> None:
    """Trains until the run ends."""
    weights = build_model()
    with grpc.insecure_channel(os.environ.get("DILOCO_ADDRESS", "127.0.0.1:50051")) as channel:
        learner = MinimalLearner(channel, os.environ.get("DILOCO_LEARNER_ID", "minimal"), weights)
        random = np.random.default_rng([learner.grant.shard, learner.local_step])
        while not learner.finished:
            loss = train_step(weights, random)
            learner.step(BATCH_SIZE, loss)
            learner.serve(wait_s=0.02)  # This model would outrun the rounds.
            if learner.local_step % 20 == 1:
                print(f"global step {learner.global_step}: loss {loss:.4f}")
        learner.leave()


if __name__ == "__main__":
    main()
