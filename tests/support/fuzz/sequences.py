"""Builds a valid message sequence for each RPC, from the fleet's current state."""

import random
from collections.abc import Callable
from typing import Final

import torch
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from decoupled_diloco.codecs import chunk_messages, payload_digest
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.claims import claim_from
from decoupled_diloco.rpc.wire import INNER_STATE_CODEC, version_to
from decoupled_diloco.security.certificates import new_key, pem_of
from decoupled_diloco.v1 import (
    admin_pb2,
    buffers_pb2,
    probe_pb2,
    replication_pb2,
    shard_pb2,
    types_pb2,
)
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.trace_pb2 import Apply, Trace
from learner_client.model.module_buffers import encode_buffers
from synchronizer_server.election.authentication import Handshake, new_nonce
from tests.support.fuzz.callers import CODE_ID
from tests.support.fuzz.fleet import STRANGERS, World
from tests.support.fuzz.mutate import decoded
from tests.support.rpcs import RPCS
from tests.support.synchronizer.fake_learner import FakeLearner, chunk_at
from tests.support.synchronizer.node_kit import KEY
from tests.support.synchronizer.vectors import vector_for

METHODS: Final[dict[str, MethodDescriptor]] = {
    x.name: x for x in RPCS if x.containing_service.name != "ShardService"
}
"""Every RPC that a synchronizer serves, by name."""

OPERATORS: Final = frozenset(
    {"SetQuorum", "DrainLearner", "TakeSnapshot", "RollBackFragment", "Promote"}
)
"""What an operator asks, if it is right, is done."""

_STATE: Final = bytes(range(256)) * 8
_SIGNING_REQUEST: Final = pem_of(
    x509.CertificateSigningRequestBuilder(x509.Name([])).sign(new_key(), hashes.SHA256())
)


class Sequences:
    """Draws valid sequences.

    Args:
        world: the fleet whose learners send the messages.
        rng: the random generator.
    """

    def __init__(self, world: World, rng: random.Random) -> None:
        self._world = world
        self._look = world.look()
        self._rng = rng
        self._serial = 0

    def of(self, rpc: str) -> list[Message]:
        """A sequence that was right when the batch began."""
        return BUILDERS[rpc](self)

    def _stranger(self, *, stays_joined: bool = True) -> FakeLearner:
        """Draws a stranger. Separate ones reopen streams, join and leave.

        Ending an incarnation voids its pulls, so otherwise few pushes would get far.
        """
        half = len(STRANGERS) // 2
        return self._rng.choice(
            self._world.strangers[:half] if stays_joined else self._world.strangers[half:]
        )

    def _request_id(self) -> str:
        self._serial += 1
        return f"request-{self._serial}-{self._rng.getrandbits(32)}"

    def _clock(self, learner: FakeLearner) -> types_pb2.Clock:
        return types_pb2.Clock(
            sender=learner.learner_id,
            term=learner.term,
            own_step=learner.local_step,
            known_global_steps=[v.global_step for v in self._look.protected.versions],
        )

    def _held(self) -> list[types_pb2.FragmentVersion]:
        return [
            types_pb2.FragmentVersion(fragment=i, version=version_to(v))
            for i, v in enumerate(self._look.protected.versions)
        ]

    # -- learners ----------------------------------------------------------------------------------

    def join(self) -> list[Message]:
        learner = self._stranger(stays_joined=False)
        request = learner.join_request(
            labels={"pid": "17", "host": "somewhere"}, held=self._held(),
            clock=types_pb2.Clock(sender=learner.learner_id, own_step=learner.local_step),
            claim=self._look.claim,
        )  # fmt: skip
        # The same process, or another one; a new name now and then.
        request.request_id = self._rng.choice((learner.request_id, self._request_id()))
        if self._rng.random() < 0.2:
            request.learner_id = f"newcomer-{self._rng.randrange(8)}"
        if self._rng.random() < 0.3:
            request.previous_incarnation.CopyFrom(learner.incarnation)
            request.source_leases.add().leases.add(lease_id=1, start=0, stop=16)
        assert request.protocol_version == PROTOCOL_VERSION
        return [request]

    def report(self) -> list[Message]:
        learner = self._stranger(stays_joined=False)
        clock = self._clock(learner)
        clock.own_step += 1
        hello = pb.ReportHello(
            learner_id=learner.learner_id, incarnation=learner.incarnation, clock=clock
        )
        pull = self._world.pulls.get(learner.learner_id)
        kinds: list[pb.ReportRequest] = [
            pb.ReportRequest(
                inner_step=pb.InnerStep(
                    clock=clock,
                    num_tokens=64,
                    num_steps=1,
                    loss=2.0,
                    step_seconds=0.1,
                    overhead_seconds=0.001,
                    data_lease_id=1,
                    data_position=3,
                    trace=self._trace(),
                )
            ),
            pb.ReportRequest(heartbeat=pb.Heartbeat(clock=clock)),
            pb.ReportRequest(part_missing=pb.PartMissing(global_step=1, reason="none")),
        ]
        if pull is not None:
            declined = pb.PullDeclined(
                global_step=pull.global_step, fragment=pull.fragment, reason="NOT_READY"
            )
            kinds.append(pb.ReportRequest(pull_declined=declined))
        chosen = self._rng.choices(kinds, k=self._rng.randrange(1, 5))
        return [pb.ReportRequest(hello=hello), *chosen]

    def _trace(self) -> Trace:
        trace = Trace(process=self._rng.randrange(1, 4), first=self._rng.randrange(9), local_step=2)
        trace.entries.add(local_step=1, apply=Apply(fragment=1, term=1, global_step=1))
        return trace

    def push(self) -> list[Message]:
        learner = self._stranger()
        pull = self._world.pulls.get(learner.learner_id)
        if pull is None or self._rng.random() < 0.1:
            return self._push_seed(learner)
        num_elements = learner.num_elements(pull.fragment)
        vector = 0.1 * vector_for(pull.fragment, num_elements, self._rng.randrange(100))
        payload = learner.encode(vector)
        header = learner.header_for(pull, payload, clock=self._clock(learner), trace=self._trace())
        if self._rng.random() < 0.05:  # as if the payload came on its own stream
            header.ranges.append(header.encoding)
            return [pb.PushRequest(header=header)]
        return [pb.PushRequest(header=header), *_chunks(payload)]

    def _push_seed(self, learner: FakeLearner) -> list[Message]:
        fragment = self._rng.randrange(self._world.layout.num_fragments)
        payload = vector_for(fragment, learner.num_elements(fragment), 0).numpy().tobytes()
        header = learner.header(
            payload, kind=pb.PUSH_KIND_SEED, fragment=fragment,
            encoding={"codec": "fp32", "num_elements": learner.num_elements(fragment)},
        )  # fmt: skip
        return [pb.PushRequest(header=header), *_chunks(payload)]

    def watch(self) -> list[Message]:
        learner = self._stranger()
        held = self._held()[: self._rng.randrange(5)]
        request = pb.WatchRequest(
            run_id=self._world.settings.run_id, watcher_id=learner.learner_id, held=held,
            layout_fingerprint=self._world.layout.fingerprint, clock=self._clock(learner),
        )  # fmt: skip
        if self._rng.random() < 0.7:
            request.incarnation.CopyFrom(learner.incarnation)
        request.fetches_ranges = self._rng.random() < 0.5
        if self._rng.random() < 0.2:
            request.fetch.SetInParent()
        return [request]

    def _caller(self) -> dict[str, object]:
        learner = self._stranger()
        is_learner = self._rng.random() < 0.7
        incarnation = learner.incarnation if is_learner else None
        return {"watcher_id": learner.learner_id, "incarnation": incarnation}

    def fetch_range(self) -> list[Message]:
        wanted = pb.RangeRequest()
        if held := self._held():
            chosen = self._rng.choice(held)
            wanted = pb.RangeRequest(fragment=chosen.fragment, result=chosen.version)
        return [pb.FetchRangeRequest(range=wanted, **self._caller())]

    def offer_stripes(self) -> list[Message]:
        return [pb.OfferStripesRequest(**self._caller())]

    def open_stripe(self) -> list[Message]:
        return [pb.OpenStripeRequest(stripe=1, transfer_id=1, **self._caller())]

    def lend_cut(self) -> list[Message]:
        request = pb.LendCutRequest(
            watcher_id="reader", reader_id=self._rng.randint(1, 2), held=self._held()[:1],
            ends_cut=self._rng.random() < 0.5,
        )  # fmt: skip
        return [request]

    def get_seed_progress(self) -> list[Message]:
        return [pb.GetSeedProgressRequest(watcher_id=self._stranger().learner_id)]

    def recover(self) -> list[Message]:
        learner = self._stranger()
        hello = pb.RecoverHello(
            learner_id=learner.learner_id, incarnation=learner.incarnation,
            clock=self._clock(learner),
        )  # fmt: skip
        asked = self._donation()
        if asked is None:
            return [pb.RecoverRequest(hello=hello)]
        donor, donate = asked
        hello.learner_id, hello.donor = donor.learner_id, True
        hello.incarnation.CopyFrom(donor.incarnation)
        hello.recovery_id = donate.recovery_id
        hello.encoding.CopyFrom(
            types_pb2.Encoding(
                codec=INNER_STATE_CODEC, payload_bytes=len(_STATE), digest=payload_digest(_STATE)
            )
        )
        chunks = [
            pb.RecoverRequest(chunk=types_pb2.Chunk(offset_bytes=i, data=_STATE[i : i + 512]))
            for i in range(0, len(_STATE), 512)
        ]
        return [pb.RecoverRequest(hello=hello), *chunks]

    def _donation(self) -> tuple[FakeLearner, pb.Donate] | None:
        """A stranger that is asked for its inner state, if there is one."""
        for learner in self._world.strangers:
            while not learner.received.empty():
                message = learner.received.get_nowait()
                if isinstance(message, pb.ReportResponse) and message.HasField("donate"):
                    return learner, message.donate
        return None

    def lease_data(self) -> list[Message]:
        learner = self._stranger()
        return [
            pb.LeaseDataRequest(
                learner_id=learner.learner_id, incarnation=learner.incarnation,
                request_id=self._request_id(), clock=self._clock(learner), wishes=[pb.LeaseWish()],
            )
        ]  # fmt: skip

    def leave(self) -> list[Message]:
        learner = self._stranger(stays_joined=False)
        return [
            pb.LeaveRequest(
                learner_id=learner.learner_id, incarnation=learner.incarnation, reason="done",
                clock=self._clock(learner),
            )
        ]  # fmt: skip

    def offer_buffers(self) -> list[Message]:
        learner, say = self._stranger(), buffers_pb2.OfferBuffersRequest
        tensors = {"norm.running_mean": torch.full((4,), self._rng.random())}
        buffers = encode_buffers(tensors, self._look.protected.committed)
        offer = buffers_pb2.BufferOffer(
            learner_id=learner.learner_id, incarnation=learner.incarnation,
            buffers=buffers.header(), is_last=self._rng.random() < 0.5,
            has_payload=self._rng.random() < 0.8,
        )  # fmt: skip
        return [say(header=offer), *chunk_messages(say, buffers.payload)]

    def fetch_buffers(self) -> list[Message]:
        learner_id = self._rng.choice(("", self._stranger().learner_id))
        run_id = self._world.settings.run_id
        return [buffers_pb2.FetchBuffersRequest(run_id=run_id, learner_id=learner_id)]

    # -- observers, operators, standbys ------------------------------------------------------------

    def get_run(self) -> list[Message]:
        return [admin_pb2.GetRunRequest(protocol_version=PROTOCOL_VERSION)]

    def get_status(self) -> list[Message]:
        nonce = self._rng.choice((b"", self._rng.randbytes(32)))
        return [admin_pb2.GetStatusRequest(nonce=nonce)]

    def probe(self) -> list[Message]:
        say = probe_pb2.ProbeRequest
        kinds = [say(), say(wanted_bytes=4096), say(chunk=types_pb2.Chunk(data=_STATE))]
        return self._rng.choices(kinds, k=self._rng.randrange(1, 4))

    def set_quorum(self) -> list[Message]:
        quorum = self._look.protected.quorum
        return [admin_pb2.SetQuorumRequest(request_id=self._request_id(), quorum=quorum)]

    def drain_learner(self) -> list[Message]:
        learner_id = self._stranger(stays_joined=False).learner_id
        return [
            admin_pb2.DrainLearnerRequest(
                request_id=self._request_id(), learner_id=learner_id, reason="to see"
            )
        ]

    def take_snapshot(self) -> list[Message]:
        return [admin_pb2.TakeSnapshotRequest(request_id=self._request_id())]

    def roll_back_fragment(self) -> list[Message]:
        fragment = self._rng.randrange(self._world.layout.num_fragments)
        return [
            admin_pb2.RollBackFragmentRequest(
                request_id=self._request_id(), fragment=fragment, reason="to see"
            )
        ]

    def promote(self) -> list[Message]:
        return [admin_pb2.PromoteRequest(request_id=self._request_id(), lost_hub=True)]

    def record_evaluation(self) -> list[Message]:
        state = self._look.protected
        values = {"loss": self._rng.random(), "accuracy": self._rng.random()}
        return [
            admin_pb2.RecordEvaluationRequest(
                term=state.term, global_step=state.committed, values=values
            )
        ]

    def replicate(self) -> list[Message]:
        hello = replication_pb2.ReplicateHello(
            run_id=self._world.settings.run_id, standby_id=f"standby-{self._rng.randrange(2)}",
            held=self._held(), claim=self._look.claim, nonce=new_nonce(),
            protocol_version=PROTOCOL_VERSION,
        )  # fmt: skip
        state = self._look.protected
        acks = [
            replication_pb2.ReplicateRequest(
                ack=replication_pb2.ReplicateAck(term=state.term, global_step=state.committed)
            )
            for _ in range(self._rng.randrange(3))
        ]
        progress = [replication_pb2.ReplicateRequest(received_bytes=64)] * self._rng.randrange(2)
        return [replication_pb2.ReplicateRequest(hello=hello), *progress, *acks]

    def relay(self) -> list[Message]:
        hello = pb.RelayHello(
            site=f"site-{self._rng.randrange(2)}", run_id=self._world.settings.run_id,
            advertise=f"relay-{self._rng.randrange(2)}:50071",
        )  # fmt: skip
        results = [
            shard_pb2.ControlResponse(number=number, staged_bytes={1: 64})
            for number in range(self._rng.randrange(3))
        ]
        return [pb.RelayRequest(hello=hello), *(pb.RelayRequest(result=x) for x in results)]

    # -- the authority -----------------------------------------------------------------------------

    def enroll(self) -> list[Message]:
        name = self._stranger().learner_id
        return [admin_pb2.EnrollRequest(name=name, signing_request=_SIGNING_REQUEST)]

    def invite(self) -> list[Message]:
        relay = self._rng.choice(({}, {"relay": "site-0", "hosts": ["relay.example", "10.0.0.1"]}))
        return [admin_pb2.InviteRequest(days=1.0, addresses=["hub.example:50051"], **relay)]

    def revoke(self) -> list[Message]:
        return [admin_pb2.RevokeRequest(code_ids=[CODE_ID], is_reminder=self._rng.random() < 0.5)]

    def list_revoked(self) -> list[Message]:
        return [admin_pb2.ListRevokedRequest()]


BUILDERS: Final[dict[str, Callable[[Sequences], list[Message]]]] = {
    "Join": Sequences.join,
    "Report": Sequences.report,
    "Push": Sequences.push,
    "Watch": Sequences.watch,
    "FetchRange": Sequences.fetch_range,
    "OfferStripes": Sequences.offer_stripes,
    "OpenStripe": Sequences.open_stripe,
    "LendCut": Sequences.lend_cut,
    "GetSeedProgress": Sequences.get_seed_progress,
    "Recover": Sequences.recover,
    "LeaseData": Sequences.lease_data,
    "Leave": Sequences.leave,
    "OfferBuffers": Sequences.offer_buffers,
    "FetchBuffers": Sequences.fetch_buffers,
    "GetRun": Sequences.get_run,
    "GetStatus": Sequences.get_status,
    "SetQuorum": Sequences.set_quorum,
    "DrainLearner": Sequences.drain_learner,
    "TakeSnapshot": Sequences.take_snapshot,
    "RollBackFragment": Sequences.roll_back_fragment,
    "Promote": Sequences.promote,
    "RecordEvaluation": Sequences.record_evaluation,
    "Replicate": Sequences.replicate,
    "Probe": Sequences.probe,
    "Relay": Sequences.relay,
    "Enroll": Sequences.enroll,
    "Invite": Sequences.invite,
    "Revoke": Sequences.revoke,
    "ListRevoked": Sequences.list_revoked,
}
"""Builds a valid sequence for each of `METHODS`."""


def _standby_proven(data: bytes, challenge: bytes) -> bytes:
    """Signs a standby's hello for its stream, and leaves any other message unchanged."""
    message = decoded(replication_pb2.ReplicateRequest, data)
    answer = decoded(replication_pb2.ReplicateResponse, challenge)
    if not isinstance(message, replication_pb2.ReplicateRequest) or answer is None:
        return data
    assert isinstance(answer, replication_pb2.ReplicateResponse)
    if message.WhichOneof("kind") != "hello":
        return data
    handshake = Handshake(
        claim=claim_from(answer.challenge.claim), standby_id=message.hello.standby_id,
        leader_nonce=answer.challenge.nonce, standby_nonce=message.hello.nonce,
    )  # fmt: skip
    message.hello.proof = handshake.signature("standby", KEY)
    return message.SerializeToString()


SIGNERS: Final = {"Replicate": _standby_proven}
"""For the RPCs that begin with a challenge."""


def _chunks(payload: bytes) -> list[pb.PushRequest]:
    return [chunk_at(payload, i, 16) for i in range(0, len(payload), 16)]
