"""Directed scenarios for fleets with relays.

Each must hold with the shipped code, and catches a mutant in simulation_mutants.py.
"""

import asyncio
import contextlib
import itertools

from decoupled_diloco.errors import Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from tests.simulation.harness.environment import observe
from tests.simulation.harness.relay_faults import RelayFault, at_point, hit
from tests.simulation.simulation_scenarios import FOREVER_S, directed_fleet


@contextlib.contextmanager
def relayed_fleet(seed, num_synchronizers=1, num_shards=0, sites=("", "east", "east"), **settings):
    """Has begun to sum. Its rounds need every learner, and one failed push fails the test."""
    defaults = {"num_learners": len(sites), "quorum": len(sites), "quarantine_after": 1}
    defaults |= {"num_fragments": 3, "sync_interval": 3, "overlap": 1, "lease_timeout_s": 1.5}
    defaults |= {"merge": "rda", "codec_up": "fp32"}
    with directed_fleet(seed, num_synchronizers, num_shards, sites, **defaults | settings) as fleet:
        fleet.oracle.are_learners_healthy = True
        fleet.publish_rounds(2)
        yield fleet


def run_to(fleet, point, action):
    """Runs until a relay passes a point, and calls ``action`` with that relay there."""
    at_point(fleet, point, action)
    fleet.until(lambda: fleet.relays[0].on_point is None)


def hit_at(fleet, point, fault, seconds):
    run_to(fleet, point, lambda relay: hit(fleet, relay, fault, seconds))


@contextlib.contextmanager
def dropping_no_push(fleet):
    """A learner may still decline a pull, if it has not trained since an update."""
    leader, answers = fleet.leader(), []
    observe(leader.loop, leader.engine._answer, lambda _, answer: answers.append(answer))
    yield
    lost = [x for x in answers if x.reason not in {Reason.NOT_READY, Reason.DUPLICATE}]
    assert not lost, f"a push is lost: {lost[0].reason}, {lost[0].message}"


def trickle(fleet, learner, num_chunks, gap_s):
    """Cuts each range that a learner sends in this instant into chunks that arrive one by one."""
    prepare, began, gaps = learner.prepare_push, [], {}

    def cut(push):
        header, *chunks = prepare(push)
        if header.header.kind != pb.PUSH_KIND_RANGE:
            return [header, *chunks]
        began.append(fleet.scheduler.now)
        if began[-1] > began[0] + 0.1:
            learner.on_point = None
            return [header, *chunks]
        payload, requests = b"".join(x.chunk.data for x in chunks), [header]
        for i, j in itertools.pairwise(
            len(payload) * k // num_chunks for k in range(num_chunks + 1)
        ):
            requests.append(pb.PushRequest())
            requests[-1].chunk.offset_bytes, requests[-1].chunk.data = i, payload[i:j]
        return requests

    def delay(name):
        if name == "PushRequest.chunk:after":
            (call,) = (
                x for x in fleet.environment.rpc.calls if x._sender is asyncio.current_task()
            )
            gaps[call] = gaps.get(call, 0) + 1
            call.delay_requests(min(gaps[call], num_chunks - 1) * gap_s)

    learner.prepare_push, learner.on_point = cut, delay


def a_relay_dies_in_the_middle_of_a_sum(seed):
    """One range of the sum is on its way. The same pushes go directly, and none counts twice."""
    with relayed_fleet(seed, num_shards=2, num_relays=2) as fleet:
        with dropping_no_push(fleet):
            hit_at(fleet, "PushRequest.header:after", RelayFault.KILL, 1.0)
            fleet.publish_rounds(2)
        assert not fleet.converge()


def a_relay_freezes_with_the_pushes(seed):
    """It is back before the leader gives it up, and must then serve again."""
    with relayed_fleet(seed) as fleet:
        with dropping_no_push(fleet):
            hit_at(fleet, "validated", RelayFault.FREEZE, 1.5)
            fleet.publish_rounds(2)
        assert not fleet.converge()


def an_upload_to_a_relay_stalls(seed):
    """The relay's heartbeats keep reporting the first half, which is no progress."""
    with relayed_fleet(seed) as fleet:
        with dropping_no_push(fleet):
            trickle(fleet, fleet.learners[1], 2, FOREVER_S)
            fleet.publish_rounds(2)
        assert not fleet.converge()


def a_released_push_takes_long(seed):
    """The leader has counted all its bytes at the relay, and must count them again as progress."""
    with relayed_fleet(seed, num_shards=2 * (seed % 2)) as fleet:
        with dropping_no_push(fleet):
            hit_at(fleet, "sum", RelayFault.KILL, 1.0)
            trickle(fleet, fleet.learners[1], 5, fleet.settings.push_timeout_s / 3)
            fleet.publish_rounds(2)
        assert not fleet.converge()


def a_released_push_never_comes(seed):
    """Its clock was stopped while the leader validated the sum, and must run again."""
    with relayed_fleet(seed, quorum=2, quarantine_after=0) as fleet:
        engine, learner = fleet.leader().engine, fleet.learners[1]

        def hang(_):
            engine.tensors_runner.hangs_until = fleet.scheduler.now + 0.4

        def stall(name):
            if name == "PushRequest.header:before":
                for call in fleet.environment.rpc.calls:
                    if call._sender is asyncio.current_task():
                        call.delay_requests(FOREVER_S)

        run_to(fleet, "summed", hang)
        fleet.wait(0.2)
        learner.on_point = stall
        fleet.relays[0].kill()
        committed = engine.core.state.committed
        fleet.wait(2 * fleet.settings.push_timeout_s)
        assert engine.core.state.committed > committed, "a round waits for a released push"


def a_neighbour_is_slow(seed):
    """The time for which a valid push waits for another is not its learner's."""
    with relayed_fleet(seed, num_shards=2) as fleet:
        with dropping_no_push(fleet):
            trickle(fleet, fleet.learners[1], 11, 0.3)
            trickle(fleet, fleet.learners[2], 25, 0.3)
            fleet.publish_rounds(2)
        assert not fleet.converge()


def the_worker_of_a_relay_hangs(seed):
    """Its heartbeats go on. Only one round waits for it, and the updates still pass through it."""
    with relayed_fleet(seed) as fleet:
        fleet.learners[1].kill()
        fleet.learners[1].start()  # The relay keeps a copy of the parameters for this join.
        fleet.publish_rounds(3)
        with dropping_no_push(fleet):
            hit_at(fleet, "expect", RelayFault.HANG_WORKER, FOREVER_S)
            fleet.publish_rounds(1)
            began = fleet.scheduler.now
            fleet.publish_rounds(6)
        step_s = max(x.step_s for x in fleet.learners)
        assert fleet.scheduler.now - began < 6 * (step_s + 0.4), "each round waits for the relay"


def a_learner_is_replaced_while_its_push_is_in_a_sum(seed):
    """That sum is void, and the other two pushes are summed again."""
    with relayed_fleet(seed, sites=("east",) * 3) as fleet:
        (relay,), learner = fleet.relays, fleet.learners[2]
        run_to(fleet, "summed", lambda _: relay.freeze(0.4))
        engine = fleet.leader().engine
        learner.kill()
        learner.start()
        (round_,), (site,) = engine.core.state.rounds, engine.sites
        num_sums = site.num_sums
        fleet.until(lambda: bool(round_.accepted))
        assert (sorted(round_.accepted), site.num_sums) == (["l0", "l1"], num_sums + 1)
        assert not fleet.converge()


def the_leader_dies_in_the_middle_of_a_sum(seed):
    """The relay drops what it holds, and sums for the standby."""
    with relayed_fleet(seed, 2) as fleet:
        leader, _ = fleet.until_healthy()
        run_to(fleet, "PushRequest.chunk:after", lambda _: leader.kill())
        fleet.publish_rounds(2)
        assert not fleet.converge()


def an_optimizer_needs_each_push(seed):
    """The relay then carries only the updates."""
    with relayed_fleet(seed, outer_optimizer="heloco") as fleet:
        assert not fleet.converge()


RELAY_SCENARIOS = (
    a_relay_dies_in_the_middle_of_a_sum,
    a_relay_freezes_with_the_pushes,
    an_upload_to_a_relay_stalls,
    a_released_push_takes_long,
    a_released_push_never_comes,
    a_neighbour_is_slow,
    the_worker_of_a_relay_hangs,
    a_learner_is_replaced_while_its_push_is_in_a_sum,
    the_leader_dies_in_the_middle_of_a_sum,
    an_optimizer_needs_each_push,
)
