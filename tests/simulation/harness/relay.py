"""A simulated relay: the shipped `Relay` and its service on the simulated network."""

from typing import Any

from decoupled_diloco.rpc.wire import incarnation_from
from decoupled_diloco.v1 import shard_pb2, synchronizer_pb2_grpc
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from diloco_fleet.relay.relay import Relay
from diloco_fleet.relay.session import Session
from learner_client.sync.push_messages import RangePayload
from synchronizer_server.core.events import PushKey
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.service.shard import RangeService
from tests.simulation.harness.environment import Environment, observe
from tests.simulation.harness.loop import Process
from tests.simulation.harness.machine import SimulatedRunner
from tests.simulation.harness.rpc import Server


class SimulatedRelay(Process):
    """One relay process; nothing survives it.

    Beside those of its messages, it has a fault point after each command, such as ``sum``, and
    before it reports a range as ``validated`` or ``summed``.

    Args:
        environment: its surroundings.
        site: the site that it serves.
        number: its number within that site.

    Attributes:
        runner: the worker thread of its latest run.
    """

    runner: SimulatedRunner

    def __init__(self, environment: Environment, site: str, number: int) -> None:
        super().__init__(environment.scheduler, f"{site}-relay{number}")
        self.environment = environment
        self.site = site
        self._session: Session | None = None

    @property
    def num_held(self) -> int:
        """The ranges of pushes and sums that it holds for its latest leader."""
        if (session := self._session) is None:
            return 0
        return len(session._sums) + sum(len(x._expected) for x in session._inboxes.values())

    async def main(self) -> None:
        """Wires and runs a relay, as `diloco_fleet.relay.process.run_relay` does."""
        environment = self.environment
        loop = self.loop
        self.runner = SimulatedRunner(loop, environment)
        self._session = None
        relay = Relay(
            pb.RelayHello(site=self.site, advertise=f"{self.name}:50071"),
            environment.addresses,
            self.runner,
            measure=shard_pb2.ShardInfo,
            opener=environment.rpc.open_channel,
        )
        observe(loop, relay._on_assignment, self._on_assignment)
        server: Any = Server(loop)
        synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(
            RangeService(relay, Refusals(loop.time)), server
        )
        environment.rpc.servers[self.name] = server
        await relay.run()

    def _on_assignment(self, _: None, address: str, session: Session) -> None:
        if session is not self._session:
            self._session = session
            observe(self.loop, session._obey, self._on_command)
            observe(self.loop, session._outbox.put_nowait, self._on_result)
            observe(self.loop, session.routes.upload, self._on_upload)

    def _on_command(self, _: None, request: shard_pb2.ControlRequest) -> None:
        self.loop.point(str(request.WhichOneof("kind")))

    def _on_result(self, _: None, result: shard_pb2.ControlResponse | Exception) -> None:
        if isinstance(result, Exception):
            return
        if result.HasField("squares"):
            self.loop.point("validated")
        elif result.HasField("encoding"):
            self.loop.point("summed")

    def _on_upload(self, _: object, header: pb.PushHeader, part: RangePayload, __: object) -> None:
        incarnation = incarnation_from(header.incarnation)
        key = PushKey(header.learner_id, incarnation, header.global_step, header.fragment)
        self.environment.oracle.sums.on_sent(key, part.shard, part.encoding, bytes(part.payload))
