"""The comparisons with peers count rightly, believe nobody, and are optional."""

import shutil
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import click
import numpy as np
import pytest
import torch
from click.testing import CliRunner

from benchmarks.peers import environments, network, plain_tcp, worker
from benchmarks.peers.fleet import relay_flags, synchronizer_flags
from benchmarks.peers.job import Job
from benchmarks.peers.with_ours import Stepper
from benchmarks.speed import peers, training
from benchmarks.speed.stand_in import StandIn
from decoupled_diloco.codecs import get_codec
from diloco_fleet.commands import relay
from synchronizer_server.cli import cli


class Averaging:
    """Four real loops; each synchronisation takes the mean of so many of them."""

    def __init__(self, system, *counts):
        jobs = [Job(system=system, millions=0.002, workers=4, rank=x) for x in range(4)]
        self.job, self.network = jobs[0], SimpleNamespace(bytes_sent=lambda: 0)
        self.counts, self.models = iter(counts), [StandIn(0.002, 2) for _ in jobs]
        self.workers = [
            worker.synchronisations(job, model, lambda: 0.0)
            for job, model in zip(jobs, self.models, strict=True)
        ]
        self.average(1)

    def average(self, count):
        for matrices in zip(*(x.matrices for x in self.models), strict=True):
            mean = torch.stack(matrices[:count]).mean(dim=0).detach()
            for matrix in matrices:
                matrix.detach().copy_(mean)

    def ask(self, workers):
        answers = [next(x) for x in workers]
        if "ended" in answers[0]:
            self.average(next(self.counts))
        return answers


@pytest.mark.parametrize("count", [1, 3])
def test_a_mean_of_fewer_than_all_fails_ours_and_is_repeated_for_a_peer(count):
    with pytest.raises(click.ClickException, match="ours did not average"):
        peers.synchronise(Averaging("ours", count, 4))
    assert peers.synchronise(Averaging("hivemind", count, 4))[peers.DISCARDED] == 1


@pytest.mark.parametrize("benchmark", [peers, training])
def test_without_root_and_peers_both_are_named_and_nothing_fails(benchmark, tmp_path, monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    result = CliRunner().invoke(benchmark.main, ["--environments", str(tmp_path)])
    assert result.exit_code == 0
    assert "make peers" in result.output
    assert "it needs root\n" in result.output


def test_an_environment_with_other_pins_is_not_installed(tmp_path):
    (tmp_path / "torchft").mkdir()
    shutil.copy(environments.lock_of("torchft"), tmp_path / "torchft")
    assert environments.is_installed(tmp_path, "torchft")
    (tmp_path / "torchft/torchft.lock").write_text("torch==2.7.0\n")
    assert not environments.is_installed(tmp_path, "torchft")


def test_cells_are_parsed_or_refused_with_an_example():
    assert peers.Cell.parse("25x2") == peers.Cell(25, 2, (0, 1000, 100))
    assert peers.Cell.parse("100x4:100") == peers.Cell(100, 4, (100,))
    assert peers.Cell.parse("100x3+2") == peers.Cell(100, 5, (100,), far_workers=2)
    assert peers.Cell.parse("100x3+2").name_on(100) == "100M x (3 + 2), 100 Mbit/s"
    result = CliRunner().invoke(peers.main, ["--cell", "25x1"])
    assert result.exit_code == 2
    assert "write 25x2" in result.output


def test_systems_beyond_the_memory_follow_one_another_or_are_left_out():
    cell, systems = peers.Cell.parse("100x4"), ["ours", "torchft"]
    sittings = [cell.sittings(systems, x) for x in (1e3, 14e3, 1e5)]
    assert sittings == [[], [["ours"], ["torchft"]], [systems]]


def timed(**seconds):
    return {system: {peers.SECONDS: values} for system, values in seconds.items()}


@pytest.mark.parametrize(
    ("mbit", "rival", "values"),
    [
        (0, "torchft", [0.25, 0.5]),
        (1000, "hivemind", [1, 0.5]),
        (100, "hivemind", [1, 0.5]),
    ],
)
def test_the_rival_is_torchft_without_a_limit_and_else_the_faster(mbit, rival, values):
    found = peers.against_rival("cell", mbit, timed(ours=[2, 4], torchft=[8], hivemind=[2, 8]))
    assert found == {f"seconds over {rival}'s: cell": values}


def test_a_ratio_needs_its_rival_and_names_a_missing_peer():
    assert peers.against_rival("cell", 0, timed(ours=[1], hivemind=[1])) == {}
    (label,) = peers.against_rival("cell", 100, timed(ours=[1], torchft=[1]))
    assert "only peer" in label


@pytest.mark.parametrize(
    "groups", [[["ours", "hivemind", "torchft"]], [["ours"], ["hivemind"], ["torchft"]]]
)
@pytest.mark.parametrize(("torchft_s", "repeats"), [(20, 3), (21, 1)])
def test_only_a_peer_over_twice_as_slow_is_cut_short(groups, torchft_s, repeats, monkeypatch):
    seconds, found = {"ours": 99, "hivemind": 10, "torchft": torchft_s}, {}
    monkeypatch.setattr(peers, "synchronise", lambda fleet: {peers.SECONDS: fleet.seconds})
    for group in groups:
        fleets = {x: Mock(seconds=seconds[x]) for x in group}
        peers.measure(peers.Cell.parse("1x2:100"), fleets, 3, found)
    expected = timed(ours=[99] * 3, hivemind=[10] * 3, torchft=[torchft_s] * repeats)
    assert found == {"1M x 2, 100 Mbit/s": expected}
    assert ("torchft ran 1 of 3" in "".join(peers.outpaced_notes(found, 3))) == (repeats == 1)


@pytest.mark.parametrize(
    ("cells", "files"),
    [
        (["1x2+2", "1x4s"], ["peers-sites", "peers-shards"]),
        (["1x2+2"], ["peers-sites"]),
        (["1x2+2", "1x2"], ["peers", "peers-sites"]),
    ],
)
def test_two_sites_have_their_own_results(cells, files, monkeypatch):
    seconds, published, syncs = {"ours": 3, "hivemind": 10, "torchft": 11}, {}, []

    def fleet(_stack, job, _environments):
        sites = Mock(network.TwoSites, plain_tcp_s=lambda up, down: (up + down) / 1e7)
        return Mock(job=job, network=sites if job.far_workers else Mock())

    def synchronise(fleet):
        syncs.extend([fleet.job.system] * bool(fleet.job.far_workers))
        rest = dict.fromkeys((peers.STILL, peers.BYTES, peers.DISCARDED), 0)
        return {peers.SECONDS: seconds[fleet.job.system], peers.UP: 12, peers.DOWN: 13, **rest}

    monkeypatch.setattr(peers, "is_possible", lambda *_: True)
    monkeypatch.setattr(peers, "Fleet", fleet)
    monkeypatch.setattr(peers, "synchronise", synchronise)
    monkeypatch.setattr(peers, "bars", Mock())
    monkeypatch.setattr(peers, "publish", lambda x, _, text, *__, kind: published.update({x: text}))
    assert CliRunner().invoke(peers.main, [f"--cell={x}" for x in cells]).exit_code == 0
    assert list(published) == files
    assert [syncs.count(x) for x in seconds] == [4 + 3, 1 + 3, 1 + 1]
    assert "| 12.0 | 13.0 | 2.5 (2.5 to 2.5) |" in published["peers-sites"]
    assert "| 0.3 (0.3 to 0.3) |" in published["peers-sites"]
    assert "1M x 2," not in published["peers-sites"]


def test_plain_tcp_carries_all_bytes_both_ways():
    first, last = socket.socketpair()
    with ThreadPoolExecutor(1) as pool:
        received = pool.submit(plain_tcp.exchange, last, 5, is_last=True)
        assert plain_tcp.exchange(first, 3_000_001, is_last=False) == 5
        assert received.result() == 3_000_001


@pytest.mark.integration
def test_only_the_link_between_two_sites_is_limited_and_counted():
    if why := network.refusal():
        pytest.skip(why)
    with ExitStack() as stack:
        sites = network.TwoSites(stack, workers=4, far_workers=2)
        sites.shape(10)
        assert sites.plain_tcp_s(600_000, 300_000) > (600_000 - 128 * 1024) * 8 / 10e6
        up, down = sites.bytes_across()
        assert up > 600_000 > down > 300_000
        crossing = []
        for worker_host in sites.workers:
            sites.relay, before = worker_host, sites.bytes_across()[0]
            sites.plain_tcp_s(50_000, 0)
            crossing.append(sites.bytes_across()[0] - before > 50_000)
        assert crossing == [False, False, True, True]


def test_the_relay_knows_its_flags():
    assert relay.command.make_context("relay", relay_flags("10.0.0.2")).params["site"] == "second"


def test_the_synchronizer_knows_its_flags():
    job = Job(system="ours", millions=1, workers=2, has_site_shards=True, hub=network.HUB)
    given = cli.commands["serve"].make_context("serve", synchronizer_flags(job)).params
    assert network.address_of(2) in str(given["shard_addresses"])


@pytest.mark.parametrize("count", [3, 4])
def test_the_bound_of_int2_separates_all_workers_from_one_fewer(count):
    codec, own = get_codec("int2"), np.random.default_rng(0).standard_normal((4, 8192), np.float32)
    residuals = np.zeros((5, 8192), np.float32)

    def sent(vector, residual):
        return codec.decode(codec.encode(vector + residual, residual=residual), len(vector))

    for _ in range(5):
        moved = sent(sum(map(sent, own[:count], residuals)) / count, residuals[-1])
    cosine = worker.least_cosine([{"own": x.tolist(), "moved": moved.tolist()} for x in own])
    assert (cosine >= worker.LEAST_COSINE_OF_INT2) == (count == 4)


@pytest.mark.parametrize("pulls", [(1, 2, 3), (1, 2, 2, 3), (1, 2, 3, 3), (1, 2, 3, 2)])
def test_a_declined_pull_is_made_up_for_with_another_step(pulls):
    stepper, left = Stepper(), list(pulls)
    learner = Mock(global_step=0, settings=Mock(num_fragments=3), status=Mock(declined={}))

    def step(num_tokens):
        if (pulled := left.pop(0)) in left:
            learner.status.declined = {"NOT_READY": 1}
        stepper.on_pull(pulled)

    learner.step = step
    stepper.merge_every_fragment(learner)
    assert not left


def test_a_learner_steps_on_if_the_step_after_a_declined_pull_is_not_pulled():
    stepper, pulls = Stepper(), [1, None, 1]
    learner = Mock(global_step=0, settings=Mock(num_fragments=1), status=Mock(declined={}))

    def step(num_tokens):
        learner.status.declined = {"NOT_READY": 1}
        if pulled := pulls.pop(0):
            stepper.on_pull(pulled)

    learner.step = step
    stepper.merge_every_fragment(learner)
    assert not pulls
