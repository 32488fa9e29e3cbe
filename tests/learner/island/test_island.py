"""Islands of four gloo ranks, against a plain model. With torchrun: `make proof-islands`."""

import contextlib
import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from benchmarks.harness.polling import wait_for
from benchmarks.harness.synchronizer import Synchronizer
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.v1 import synchronizer_pb2
from decoupled_diloco.values.packed_places import PackedPlaces
from learner_client import Island, Learner, ModuleParameters, load_published
from tests.support.learner import island_cases as cases
from tests.support.learner.island_ranks import Job, forget_groups
from tests.support.learner.marking_site import Site
from tests.support.learner.published_kit import bits, exported, synchronizer
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer
from tests.support.learner.served_synchronizer import grant, served
from tests.support.tiers import for_release

pytestmark = pytest.mark.integration
PATIENCE_S = 120


@pytest.fixture(scope="module")
def jobs():
    started = []
    yield started
    for each in started:
        each.close()


@pytest.fixture
def job(jobs, tmp_path):
    if jobs and not jobs[-1].is_usable:
        jobs.pop().close()
    if not jobs:
        jobs.append(Job(cases.__name__, tmp_path))
    yield jobs[-1]
    if jobs[-1].is_usable:
        jobs[-1].run(forget_groups)


@contextlib.contextmanager
def joined(job, kind, enter=cases.enter, **settings):
    with served(**settings) as server:
        job.run(enter, kind, {"address": server.address})
        server.wait(lambda: "island" in server.service._down, PATIENCE_S)
        yield server
        job.run(cases.leave)


def agreed(results):
    assert results == [results[0]] * 4
    return results[0]


def vector_of(model, fragment):
    vector = torch.empty(fragment.num_elements)
    ModuleParameters(model).read_fragment(fragment, vector)
    return vector


@pytest.mark.each_value
@pytest.mark.parametrize("kind", ["ddp", "fsdp", "hsdp", "columns"])
@pytest.mark.parametrize("enter", [cases.enter, cases.enter_with_flat_vectors], ids=["cpu", "gpu"])
def test_an_island_seeds_pushes_and_is_updated_like_the_plain_model(job, kind, enter):
    model = cases.plain_model()
    with joined(job, kind, enter, strategy="sub-tensor", num_fragments=5, overlap=4) as server:
        service, fragments = server.service, server.service.layout.fragments
        assert set(service.layout.tensors) == set(ModuleParameters(model).tensors)
        seeds = [vector_of(model, x) for x in fragments]
        assert all(torch.equal(service.published[p][1], x) for p, x in enumerate(seeds))

        job.run(cases.step)
        for ours, theirs in zip(model.parameters(), agreed(job.run(cases.parameters)), strict=True):
            ours.data = torch.tensor(theirs)
        job.run(cases.spoil)  # a push uses the boundary's copy, not later training
        for p, fragment in enumerate(fragments):
            server.do(lambda p=p: service.pull("island", 5 + p, p))
            server.wait(lambda p=p: len(pushes_of(service)) > p, PATIENCE_S)
            pushed = pushes_of(service)[p].vector
            assert pushed.any()
            assert torch.equal(pushed, seeds[p] - vector_of(model, fragment))

        job.run(cases.evaluate)  # leaves FSDP2 with gathered copies of the old parameters
        for p, fragment in enumerate(fragments):
            server.do(lambda p=p: service.publish(p, 5 + p, torch.randn_like(seeds[p]) / 4))
            ModuleParameters(model).write_fragment(fragment, service.published[p][1])
        assert agreed(job.run(cases.adopt, 9)) == 9
        assert agreed(job.run(cases.parameters)) == [x.tolist() for x in model.parameters()]
        computed = torch.tensor(agreed(job.run(cases.evaluate)))
        torch.testing.assert_close(computed, model(cases.TOKENS))


def test_an_island_reports_that_it_uses_muon(job):
    with joined(job, "fsdp", cases.enter_with_muon) as server:
        job.run(cases.step)
        server.wait(lambda: server.service.steps, PATIENCE_S)
        assert server.service.steps[0].signals.uses_muon


@pytest.mark.each_value
@pytest.mark.parametrize("kind", ["ddp", "fsdp", "hsdp", "columns"])
@pytest.mark.parametrize("device", ["cpu", "gpu", "moved after the push"])
def test_all_ranks_keep_the_steps_since_their_push_and_push_them_next(job, kind, device):
    """The fifth update finds no room to be staged, so the step itself has to spread it."""
    enter = cases.enter_with_flat_vectors if device == "gpu" else cases.enter
    settings = {"strategy": "sub-tensor", "num_fragments": 5, "overlap": 4, "codec_up": "fp32"}
    with joined(job, kind, enter, recipe="fast", **settings) as server:
        service, fragments = server.service, server.service.layout.fragments

        def local():
            model = cases.plain_model()
            for x, values in zip(
                model.parameters(), agreed(job.run(cases.parameters)), strict=True
            ):
                x.data = torch.tensor(values)
            return [vector_of(model, x) for x in fragments]

        def pull_all(first_step):
            for p in range(5):
                server.do(lambda p=p: service.pull("island", first_step + p, p))
            wait_for(lambda: job.run(cases.num_accepted)[0] == first_step, "the answers")
            return sorted(pushes_of(service)[-5:], key=lambda x: x.header.fragment)

        job.run(cases.step)
        pushed, before = local(), job.run(cases.num_updates)[0]
        pull_all(5)
        if device == "moved after the push":
            job.run(cases.use_flat_vectors)
        job.run(cases.spoil)
        for p, vector in enumerate(pushed):
            server.do(lambda p=p, x=vector: service.publish(p, 5 + p, torch.randn_like(x) / 4))
        wait_for(lambda: job.run(cases.num_updates)[0] == before + 5, "the updates")
        published = [service.published[p][1] for p in range(5)]
        expected = [(x - y) + z for x, y, z in zip(local(), pushed, published, strict=True)]
        job.run(cases.end_step)
        assert all(map(torch.equal, local(), expected))
        for push, base, kept in zip(pull_all(10), published, expected, strict=True):
            assert (push.header.local_step, push.header.num_steps) == (2, 1)
            assert push.vector.any()
            assert torch.equal(push.vector, base - kept)


@pytest.mark.each_value
@pytest.mark.parametrize("kind", ["fsdp", "hsdp", "ddp with masters"])
@pytest.mark.parametrize("enter", [cases.enter, cases.enter_with_flat_vectors], ids=["cpu", "gpu"])
def test_all_ranks_keep_the_work_that_a_round_has_missed(job, kind, enter):
    settings = {"strategy": "sub-tensor", "num_fragments": 5, "overlap": 4, "codec_up": "fp32"}
    with joined(job, kind, enter, recipe="fast", **settings) as server:
        service = server.service
        before = job.run(cases.num_updates)[0]
        job.run(cases.shift, 0.25)
        for p in range(5):
            delta = torch.randn_like(service.published[p][1])
            server.do(lambda p=p, delta=delta: service.publish(p, 5 + p, delta))
        wait_for(lambda: job.run(cases.num_updates)[0] == before + 5, "the updates")
        job.run(cases.end_step)
        for p in range(5):
            server.do(lambda p=p: service.pull("island", 10 + p, p))
        wait_for(lambda: job.run(cases.num_accepted)[0] == 5, "the answers")
        for push in pushes_of(service)[-5:]:
            assert push.header.base.global_step == 5 + push.header.fragment
            assert push.vector.tolist() == pytest.approx([-0.25] * len(push.vector), abs=1e-5)


@pytest.mark.each_value
@pytest.mark.parametrize("kind", ["ddp", "hsdp", "ddp with masters"])
@pytest.mark.parametrize("enter", [cases.enter, cases.enter_with_flat_vectors], ids=["cpu", "gpu"])
def test_one_sync_makes_replicas_equal_again_and_keeps_their_steps(job, kind, enter):
    settings = {"strategy": "sub-tensor", "num_fragments": 5, "overlap": 4, "codec_down": "fp32"}
    with joined(job, kind, enter, recipe="fast", **settings) as server:
        service = server.service
        job.run(cases.count_gathers)
        # All weights then lie between 8 and 16, where the next shift is exact.
        job.run(cases.shift, 12.0, 0.125)
        job.run(cases.end_step)
        before = job.run(cases.num_updates)[0]
        for p in range(5):
            server.do(lambda p=p: service.pull("island", 5 + p, p))
        wait_for(lambda: job.run(cases.num_accepted)[0] == 5, "the answers")
        job.run(cases.shift, 0.25)
        for p in range(5):
            server.do(lambda p=p: service.publish(p, 5 + p, -service.published[p][1]))
        wait_for(lambda: job.run(cases.num_updates)[0] == before + 5, "the updates")
        job.run(cases.end_step)
        assert [set(x) for x in job.run(cases.local_values)] == [{0.25}] * 4
        num_passes = 2 if "masters" in kind else 1  # Only receivers need another rank's copy.
        assert [x for x, _ in job.run(cases.shard_traffic)] == [5 * num_passes] * 4


@pytest.mark.release
def test_an_island_that_is_three_times_slower_gets_its_work_into_the_model_once(job, tmp_path):
    """Its four ranks outweigh the other site, so a step that was merged twice would exceed 1."""
    job.run(forget_groups)  # The ranks are up before the run begins.
    flags = (
        "--recipe=fast", "--total-global-steps=120", "--codec-up=fp32", "--codec-down=fp32",
        "--outer-optimizer=sgd", "--outer-learning-rate=1", "--merge=average",
    )  # fmt: skip
    with contextlib.ExitStack() as stack:
        address, site = Synchronizer(stack, tmp_path, 2, *flags).address, Site("fast", 0.2)
        training = stack.enter_context(ThreadPoolExecutor()).submit(site.train, address)
        stack.callback(site.is_lost.set)
        moves = torch.tensor(agreed(job.run(cases.mark_samples, address, 0.6)))
        training.result(PATIENCE_S)
    assert (moves > 1e-4).float().mean() > 0.75
    assert 0.5 < moves.median() <= moves.max() < 1.0001


def test_shards_travel_only_for_a_pull_and_replaced_copies_are_dropped(job):
    with joined(job, "fsdp", strategy="sub-tensor", num_fragments=5, overlap=2) as server:
        job.run(cases.count_gathers)
        for _ in range(6):
            job.run(cases.step)
        # Five published copies, and the three copies that are due. The other ranks free the one
        # replaced last with the next command.
        assert job.run(cases.shard_traffic) == [[0, 5 + 3], *[[0, 5 + 4]] * 3]
        server.do(lambda: server.service.pull("island", 1, 1))
        server.wait(lambda: pushes_of(server.service), PATIENCE_S)
        assert [sent for sent, _ in job.run(cases.shard_traffic)] == [1, 1, 1, 1]


@pytest.mark.parametrize("rank", [0, 2])
def test_no_thread_outlives_an_island_whose_loop_raises(job, rank):
    job.run(cases.enter, "fsdp", {"mode": "local"})
    job.run(cases.step)
    assert job.run(cases.abandon, rank) == [False] * 4


def pushes_of(service):
    return [x for x in service.pushes if x.header.global_step]


def test_one_rank_reports_the_tokens_of_all_and_their_weighted_loss(job):
    with joined(job, "ddp") as server:
        job.run(cases.step)
        server.wait(lambda: server.service.steps, PATIENCE_S)
        [step] = server.service.steps
        assert (step.num_tokens, step.loss) == (1 + 2 + 3 + 4, (2 * 1 + 3 * 2 + 4 * 3) / 10)
        assert len({x.labels["pid"] for x in server.service.joins}) == 1


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ({"stop": {"reason": "complete"}}, [True, False]),
        ({"drain": {"reason": "repairs"}}, [False, True]),
    ],
)
def test_all_ranks_leave_the_loop_at_the_same_step(job, message, expected):
    with joined(job, "fsdp") as server:
        server.do(lambda: server.service.send_to("island", **message))
        assert agreed(job.run(cases.loop))[:2] == expected


def test_all_ranks_keep_training_offline_and_raise_when_fenced(job):
    with joined(job, "fsdp") as server:
        server.away()
        job.run(cases.step)
        fenced = DilocoError(Reason.FENCED, "another one has joined")
        server.service.refuses = dict.fromkeys(("Join", "Report", "Watch"), fenced)
        server.back()
        assert agreed(job.run(cases.loop_into_error))[0] == "FENCED"


def test_the_ranks_split_the_shard_of_their_learner(job):
    with served(num_learners=3) as server:
        shards = job.run(cases.enter, "ddp", {"address": server.address})
        job.run(cases.leave)
    taken = sorted(x for index, count in shards for x in range(100)[index::count])
    assert taken == list(range(100)[0::3])


def test_the_ranks_split_leased_samples(job, monkeypatch):
    numbers = itertools.count()

    async def lease(_self, request, _context):
        n = next(numbers)
        return grant(request, lease_id=n + 1, start=100 * n, stop=100 * n + 100)

    monkeypatch.setattr(ScriptedSynchronizer, "LeaseData", lease)
    with joined(job, "ddp", data_mode="leases", data_length=1000) as server:
        assert job.run(cases.leased) == [[0], [1, 2], [3, 4, 5], [6, 7, 8, 9]]
        server.wait(lambda: server.service.steps, PATIENCE_S)
        assert server.service.steps[0].data_position == 10
        assert job.run(cases.accumulate_prefetched) == [True] * 4
        server.wait(lambda: len(server.service.steps) == 2, PATIENCE_S)
        assert server.service.steps[1].data_position == 30


@pytest.mark.parametrize("data_mode", ["leases", "shards"])
def test_every_rank_gets_its_own_samples_of_a_mixture(job, monkeypatch, data_mode):
    epochs = itertools.count()

    async def lease(_self, request, _context):
        response = synchronizer_pb2.LeaseDataResponse()
        for wish, epoch in zip(request.wishes, epochs, strict=False):
            granted = response.granted.add(source=wish.source)
            start = epoch * wish.source.length
            granted.leases.add(lease_id=epoch + 1, start=start, stop=start + wish.source.length)
        return response

    monkeypatch.setattr(ScriptedSynchronizer, "LeaseData", lease)
    with joined(job, "ddp", data_mode=data_mode) as server:
        batches = job.run(cases.mix)
        server.wait(lambda: server.service.steps, PATIENCE_S)
        blocks = job.run(cases.read_blocks)
    assert [len(x) for x in blocks] == [2 if data_mode == "leases" else 8] * 4
    assert len(set(itertools.chain(*blocks))) == 4 * len(blocks[0]), "ranks share no block"
    assert len(set(itertools.chain(*batches))) == 32
    num_code = [sum(index >= 300 for index in batch) for batch in batches]
    assert num_code == pytest.approx([2] * 4, abs=1)
    if data_mode == "leases":
        places = PackedPlaces.read(server.service.steps[0].data_places)
        assert places.find("web") == (1, 32 - sum(num_code))
        assert places.find("code") == (2, 100 + sum(num_code))


def test_an_island_that_ignores_epochs_leases_ahead_into_later_ones(job, monkeypatch):
    leased = []

    async def lease(_self, request, _context):
        leased.append(len(leased))
        return grant(request, lease_id=len(leased), epoch=leased[-1], stop=20)

    monkeypatch.setattr(ScriptedSynchronizer, "LeaseData", lease)
    with joined(job, "ddp", data_mode="leases", data_length=20):
        for _ in range(4):
            job.run(cases.train_ignoring_epochs, 5)
        wait_for(lambda: len(leased) > 4 + 4 * 2, "a reserve of four times the used leases")


@pytest.mark.parametrize(
    ("giving", "taking"), [("fsdp", "ddp"), ("ddp", "fsdp"), ("hsdp", "columns")]
)
def test_optimizer_state_moves_between_shardings_whole_or_not_at_all(job, giving, taking):
    job.run(cases.hand_over, giving, taking)


def test_hooks_schedule_and_saved_state_of_a_local_run_change_no_bit(job):
    job.run(cases.hooked_and_resumed)


def test_waiting_for_the_synchronizer_does_not_time_out_other_ranks(job):
    assert agreed(job.run(cases.wait_long)) >= 2


@pytest.mark.parametrize(
    ("which", "words"),
    [
        ("model", "on rank 2"),
        ("meta", "meta device"),
        ("placement", "Shard and Replicate only"),
        ("option", "recover is 'somehow'"),
        ("call", "step, step, adopt_published, step"),
        ("tokens", "(5, 5, -1, 5)"),
    ],
)
def test_a_mistake_on_any_rank_is_raised_on_all(job, which, words):
    _, is_usage, message = agreed(job.run(cases.mistake, which))
    assert is_usage
    assert words in message


def test_a_loader_whose_workers_would_be_killed_is_refused_on_all(job):
    with joined(job, "ddp"):
        assert "GRPC_ENABLE_FORK_SUPPORT=0" in agreed(job.run(cases.fork_workers))[2]


@pytest.mark.parametrize(
    "kind", ["fsdp", *(pytest.param(x, marks=pytest.mark.release) for x in ("ddp", "hsdp", "zero"))]
)
def test_a_restarted_island_continues_from_one_file_per_rank(job, kind, tmp_path):
    job.run(cases.restart_without_last_checkpoint, kind, f"{tmp_path}/parts", 1)
    job.run(cases.restart, kind, f"{tmp_path}/parts", 2)
    resumed = job.run(cases.restart, kind, f"{tmp_path}/parts", 1)
    # DDP orders its buckets anew after the first step, which changes the rounding of its sums.
    tolerance = 1e-6 if kind in ("ddp", "zero") else 0
    whole = job.run(cases.restart, kind, f"{tmp_path}/whole", 4)
    torch.testing.assert_close(resumed, whole, rtol=0, atol=tolerance)
    assert len(list((tmp_path / "parts").iterdir())) == 4


@pytest.mark.parametrize(
    "others", [[], pytest.param(["columns", "hsdp", "ddp"], marks=pytest.mark.release)]
)
def test_a_checkpoint_is_restored_into_any_sharding(job, others, tmp_path):
    def run(kind, num_steps):
        arguments = kind, f"file://{tmp_path}/bucket", num_steps
        is_alone = kind == "plain"
        return cases.restart(*arguments) if is_alone else agreed(job.run(cases.restart, *arguments))

    kinds = ["fsdp", "plain", *others, "fsdp"]
    for writer, reader in itertools.pairwise(kinds):
        assert run(writer, 1) == run(reader, 0), (writer, reader)


@pytest.mark.parametrize("rank", [2, *for_release(0)])
def test_one_rank_s_failed_write_leaves_the_last_checkpoint_whole(job, rank, tmp_path):
    saved = job.run(cases.restart, "fsdp", f"{tmp_path}/parts", 1)
    assert job.run(cases.restart_with_full_disk, rank, "fsdp", f"{tmp_path}/parts", 3) != saved
    assert job.run(cases.restart, "fsdp", f"{tmp_path}/parts", 0) == saved


def test_no_rank_restores_if_one_rank_s_file_is_missing(job, tmp_path):
    fresh = job.run(cases.restart, "fsdp", f"{tmp_path}/parts", 0)
    job.run(cases.restart, "fsdp", f"{tmp_path}/parts", 1)
    next(tmp_path.glob("parts/*rank-3")).unlink()
    assert job.run(cases.restart, "fsdp", f"{tmp_path}/parts", 0) == fresh


@pytest.mark.each_value
@pytest.mark.parametrize("ranks_with_batches", [[0, 1, 2, 3], [0]])
def test_an_island_ends_with_the_runs_model(job, ranks_with_batches):
    shared = cases.plain_model()
    with synchronizer(total_global_steps=6, quorum=1, sync_interval=3) as fleet:
        weights = agreed(job.run(cases.train_to_the_end, fleet.address, ranks_with_batches))
        load_published(shared, fleet.address)
    assert weights == [parameter.tolist() for parameter in shared.parameters()]


def test_an_island_without_a_fleet_trains_as_the_plain_job(job):
    assert agreed(job.run(cases.train_alone))


def test_training_state_and_a_missing_process_group_are_refused():
    with pytest.raises(UsageError, match="describes a single process"):
        Island(cases.plain_model(), learner_id="a", training_state=print)
    with pytest.raises(UsageError, match="init_process_group"):
        Island(cases.plain_model(), learner_id="a")


def test_the_death_of_a_rank_is_an_error_on_the_others_not_a_wait(job):
    job.run(cases.enter, "fsdp", {"mode": "local"})
    job.run(cases.step)
    assert job.run(cases.lose, 2) == ["UNAVAILABLE", "UNAVAILABLE", "dead", "UNAVAILABLE"]


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_every_rank_takes_the_buffers_of_the_run(job, kind):
    model = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 2))
    model(torch.randn(8, 4))
    with synchronizer() as fleet, Learner(model, learner_id="seeder", address=fleet.address):
        found = agreed(job.run(cases.join_with_buffers, kind, fleet.address))
    assert found == [model[1].running_mean.tolist(), 1]


def test_buffers_that_only_other_ranks_hold_are_merged_and_exported(job, tmp_path):
    with synchronizer(num_learners=1, total_global_steps=7) as fleet:
        results = job.run(cases.train_with_buffers_by_rank, fleet.address)
        found = exported(fleet.address, tmp_path)
    assert agreed([names for names, _ in results]) == sorted(found.keys() - set(cases.OWN_BUFFERS))
    for _, buffers in results:
        assert all(bits({x: torch.tensor(y)})[x] == found[x] for x, y in buffers.items())
    num_steps = results[0][1]["everywhere"][0]
    assert num_steps > 0
    assert results[3][1]["of_rank_3"] == [4 * num_steps] * 2
    assert results[2][1]["of_ranks_1_and_2"] == [2 * num_steps] * 2


def test_only_the_weights_that_a_restarted_island_loads_first_are_undone(job):
    with joined(job, "fsdp", cases.enter) as server:
        service = server.service
        for p, (_, seed) in list(service.published.items()):
            server.do(lambda p=p, seed=seed: service.publish(p, 5 + p, torch.randn_like(seed)))
        job.run(cases.leave)
        job.run(cases.enter, "fsdp", {"address": server.address})
        published = agreed(job.run(cases.parameters))
        for is_undone in (True, False):
            job.run(cases.load_first_weights, "fsdp")
            job.run(cases.step)
            assert (agreed(job.run(cases.parameters)) == published) == is_undone


def test_equal_batches_are_reported_between_islands_but_not_within_one(job):
    with synchronizer(num_learners=3, quorum=2, data_mode="shards") as fleet:

        def train(name, seed):
            options = {"address": fleet.address, "learner_id": name}
            found = job.run(cases.train_on_drawn_batches, "ddp", options, seed, 1e-3)
            assert (len({own for own, _ in found}), found[0][1]) == (4, 1e-3)
            return "SAME_BATCHES" in [x.reason for x in fleet.wait(fleet.status()).warnings]

        found = [train("a", None), train("b", 1), train("c", 1)]
    assert found == [False, False, True]


def test_the_state_of_a_zero_redundancy_optimizer_reaches_the_ranks_that_own_it(job):
    assert sum(job.run(cases.hand_over_partitions)) == 6


@pytest.mark.parametrize("kind", ["ddp", "fsdp", "columns"])
def test_frozen_weights_have_the_digests_of_the_plain_model(job, kind):
    model = cases.plain_model()
    model[:2].requires_grad_(False)
    expected = [[x.name, x.digest.hex()] for x in ModuleParameters(model).frozen_tensors()]
    assert len(expected) == 3
    assert agreed(job.run(cases.frozen_digests, kind)) == expected


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_master_weights_and_repairs_reach_every_rank(job, kind):
    assert job.run(cases.overwrite_master_weights_and_nan, kind) == [None] * 4
