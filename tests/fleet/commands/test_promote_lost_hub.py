"""A leader and its Redis that are lost, a standby elsewhere that an operator promotes, and its way
back: real processes and a real Redis, with links between them that the test cuts.
"""

import asyncio
import contextlib
import multiprocessing
import threading
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
import torch
from click.testing import CliRunner, Result
from torch import nn

from benchmarks.harness.polling import wait_for
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc
from diloco_fleet.chaos.network.proxy import ProxiedLink, Proxies
from diloco_fleet.commands import promote
from learner_client import Learner
from synchronizer_server.core.election import TERM_GAP
from synchronizer_server.server import Server
from synchronizer_server.settings import ServerSettings
from synchronizer_server.store.disk import DiskStore
from tests.support.messages import mentions
from tests.support.run_settings import paper_settings
from tests.support.synchronizer.redis_server import free_port, running_redis

pytestmark = [pytest.mark.redis, pytest.mark.release]

PATIENCE_S = 60.0
RUN = paper_settings(
    run_id="promoted", num_learners=3, num_fragments=3, overlap=1, sync_interval=3,
    startup_wait_s=3.0, heartbeat_interval_s=0.2, heartbeat_timeout_s=1.5, lease_timeout_s=1.0,
    push_floor_s=2.0, replication="one",
)  # fmt: skip
PROCESSES = multiprocessing.get_context("forkserver")


def serve(settings: ServerSettings) -> None:
    asyncio.run(Server(RUN, settings).serve())


class Synchronizer:
    """A synchronizer process with its own store, which the test kills and restarts."""

    def __init__(self, settings: ServerSettings) -> None:
        self._settings = settings
        self._channel = grpc.insecure_channel(settings.address)
        self._stub = admin_pb2_grpc.AdminServiceStub(self._channel)
        self.start()

    def start(self) -> None:
        self._process = PROCESSES.Process(target=serve, args=(self._settings,), daemon=True)
        self._process.start()

    def kill(self) -> None:
        self._process.kill()
        self._process.join()

    def close(self) -> None:
        self.kill()
        self._channel.close()

    def status(self) -> admin_pb2.GetStatusResponse:
        try:
            return self._stub.GetStatus(admin_pb2.GetStatusRequest(), timeout=PATIENCE_S)
        except grpc.RpcError:
            return admin_pb2.GetStatusResponse()

    def leads(self) -> bool:
        return self.status().role == "leading"

    def merges(self, rounds: int) -> None:
        before = self.status().global_step
        wait_for(lambda: self.status().global_step >= before + rounds, f"{rounds} rounds")


class Trainer:
    """A learner, in a thread."""

    def __init__(self, number: int, addresses: list[str]) -> None:
        torch.manual_seed(number)
        self.model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(3)))
        self.learner = Learner(self.model, address=addresses, learner_id=f"learner-{number}")
        self.resting = threading.Event()
        self.ending = threading.Event()
        self._thread = threading.Thread(target=self._train, daemon=True)
        self._thread.start()

    def _train(self) -> None:
        with self.learner:
            while not self.ending.wait(0.02):
                if not self.resting.is_set():
                    with torch.no_grad():
                        for parameter in self.model.parameters():
                            parameter.add_(torch.randn_like(parameter) * 0.01)
                    self.learner.step(num_tokens=4)

    def published(self) -> list[torch.Tensor]:
        self.learner.adopt_published()
        return [parameter.detach().clone() for parameter in self.model.parameters()]

    def close(self) -> None:
        self.ending.set()
        self._thread.join(PATIENCE_S)


class World:
    """A hub with Redis, a leader and a learner; far from it a standby and two learners."""

    def __init__(self, path: Path, redis: str, proxies: Proxies) -> None:
        self.path = path
        (path / "key").write_text("a key of the two synchronizers")
        hub, self.far_address = (f"127.0.0.1:{free_port()}" for _ in range(2))
        self._links: list[ProxiedLink] = [
            proxies.link("far to the hub", hub),
            proxies.link("the hub to far", self.far_address),
            proxies.link("far to Redis", redis),
        ]
        to_hub, to_far, to_redis = (link.address for link in self._links)
        self.hub = Synchronizer(self._settings("hub", hub, to_hub, to_far, redis))
        wait_for(self.hub.leads, "a leader")
        self.far = Synchronizer(
            self._settings("far", self.far_address, self.far_address, to_hub, to_redis)
        )
        self.at_hub = Trainer(0, [hub])
        self.away = [Trainer(i, [to_hub, self.far_address]) for i in (1, 2)]

    def _settings(
        self, name: str, address: str, advertise: str, peer: str, redis: str
    ) -> ServerSettings:
        return ServerSettings(
            address=address, advertise=advertise, peers=peer, redis=f"redis://{redis}",
            store=self.path / name, key_file=self.path / "key", drain_s=0.2,
        )  # fmt: skip

    def is_in_sync(self) -> bool:
        return any(x.in_sync for x in self.hub.status().replication.replicas)

    def is_at_rest(self) -> bool:
        """Whether far leads, the hub has all that is merged, and no learner has stepped since."""
        far, hub = self.far.status(), self.hub.status()
        reasons = {x.reason for x in far.waits}
        is_idle = "quorum" in reasons and not reasons & {"pulling", "grace", "persist", "replica"}
        return far.role == "leading" and is_idle and hub.global_step == far.global_step

    def cut(self) -> None:
        for link in self._links:
            link.reset()

    def heal(self) -> None:
        for link in self._links:
            link.heal()

    def promote(self, *flags: str) -> Result:
        return CliRunner().invoke(promote.command, ["--address", self.far_address, *flags])

    def is_one_model(self) -> bool:
        first, *others = [x.published() for x in (self.at_hub, *self.away)]
        return all(a.equal(b) for x in others for a, b in zip(first, x, strict=True))

    def close(self) -> None:
        for trainer in (self.at_hub, *self.away):
            trainer.close()
        self.hub.close()
        self.far.close()


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    with contextlib.ExitStack() as stack:
        redis = stack.enter_context(running_redis(tmp_path))
        made = World(tmp_path, redis.address, stack.enter_context(Proxies()))
        stack.callback(made.close)
        yield made


def refusal(result: Result) -> str:
    assert result.exit_code != 0, result.output
    return str(result.exception)


def test_learners_merge_on_under_a_promoted_standby_and_the_hub_follows_when_it_is_back(
    world: World,
) -> None:
    hub, far = world.hub, world.far
    wait_for(world.is_in_sync, "the standby in sync")
    hub.merges(3)
    assert "--lost-hub" in refusal(world.promote("--yes"))
    assert "HUB_ANSWERS" in refusal(world.promote("--lost-hub", "--yes"))

    world.cut()
    wait_for(lambda: "HUB_ANSWERS" not in str(world.promote("--lost-hub").exception), "silence")
    assert "--yes" in refusal(world.promote("--lost-hub"))
    promoted = world.promote("--lost-hub", "--yes")
    assert promoted.exit_code == 0, (promoted.output, promoted.exception)
    assert mentions(promoted.output, "partitioned", "discarded")
    assert "learner-1" in promoted.output
    cut = far.status()
    assert cut.claim.term >= TERM_GAP
    assert cut.replication.by_word
    assert not cut.replication.lease_held
    assert ("leadership", "by_word") in {(x.subject, x.reason) for x in cut.waits}
    assert "LEADS_ALREADY" in refusal(world.promote("--lost-hub", "--yes"))
    far.merges(3)
    hub.merges(3)
    assert hub.leads()

    far.kill()
    far.start()
    wait_for(far.leads, "the forced promotion to survive the restart")
    assert far.status().replication.by_word
    assert far.status().claim.term > cut.claim.term
    far.merges(2)

    world.heal()
    wait_for(lambda: not hub.leads(), "the hub to follow")
    # The forced promotion ends once that is persisted, after the lease is acquired.
    wait_for(lambda: (x := far.status().replication).lease_held and not x.by_word, "the word's end")
    wait_for(lambda: any(x.in_sync for x in far.status().replication.replicas), "the hub in sync")
    learners = [x.learner for x in (world.at_hub, *world.away)]
    wait_for(lambda: {x.status.term for x in learners} == {far.status().claim.term}, "learners")
    far.merges(3)

    for trainer in (world.at_hub, *world.away):
        trainer.resting.set()
    wait_for(world.is_one_model, "one model, bit for bit")
    wait_for(world.is_at_rest, "both stores at one round, and none under way")
    for synchronizer in (far, hub):  # learners that leave must not begin another one
        synchronizer.kill()
    world.close()
    records = []
    for name in ("hub", "far"):
        with contextlib.closing(DiskStore(world.path / name, RUN.run_id)) as store:
            loaded = store.load()
        assert loaded is not None
        records.append(loaded[0].versions)
    assert records[0] == records[1], "both stores end on one lineage"
