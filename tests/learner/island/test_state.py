"""Each rank of an island gets its own optimizer state back, from a file or from a peer."""

import pytest

from learner_client import load_training_state
from tests.support.learner import state_cases as cases
from tests.support.learner.island_ranks import Job, forget_groups
from tests.support.tiers import for_release

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    job = Job(cases.__name__, tmp_path_factory.mktemp("ranks"))
    yield job
    job.close()


@pytest.fixture
def job(ranks):
    assert ranks.is_usable, "an earlier test has failed"
    yield ranks
    if ranks.is_usable:
        ranks.run(forget_groups)


def test_the_ranks_have_different_hash_seeds(job):
    assert len(set(job.run(cases.hash_of_text))) == 4


@pytest.mark.parametrize("way", ["muon", "owner", *for_release("local", "rows", "unequal")])
def test_each_rank_continues_from_its_own_state_in_a_checkpoint(job, way, tmp_path):
    stopped = job.run(cases.restart, way, f"{tmp_path}/parts", 2)
    assert len({repr(x["state"]) for x in stopped}) == 4
    resumed = job.run(cases.restart, way, f"{tmp_path}/parts", 1)
    whole = job.run(cases.restart, way, f"{tmp_path}/whole", 3)
    assert resumed == [x | {"source": "checkpoint"} for x in whole]


@pytest.mark.parametrize("way", ["rows", "local", *for_release("muon", "owner", "unequal")])
def test_each_rank_takes_the_state_of_the_same_rank_of_a_peer(job, way):
    assert len(set(map(repr, job.run(cases.hand_over, way)))) == 4


# Muon has a test above. Adafactor, L-BFGS, Rprop and SparseAdam cannot step a sharded model.
SHARDABLE = "ASGD Adadelta Adagrad Adam AdamW Adamax NAdam RAdam RMSprop SGD"


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "layouts"),
    [
        *(("GroupAdam", x) for x in ("fsdp to zero", "zero to hsdp", "fsdp to fsdp")),
        *((name, "fsdp to ddp") for name in SHARDABLE.split()),
    ],
)
def test_steps_keep_their_length_after_a_peer_s_state_or_a_checkpoint(job, name, layouts, tmp_path):
    kinds = layouts.split(" to ")
    ratios = job.run(cases.compare_steps_from_peer, name, *kinds)
    ratios += job.run(cases.compare_steps_from_checkpoint, name, *kinds, str(tmp_path))
    assert ratios == pytest.approx([1] * 8, rel=0.01)


def test_each_rank_takes_the_group_values_of_the_same_rank_of_a_peer(job):
    assert job.run(cases.hand_over_counts_by_rank) == [1, 2, 3, 4]


@pytest.mark.parametrize(
    ("kind", "room", "is_short"),
    [("fsdp", 5, True), ("fsdp", 9, False), ("ddp", 11, True), ("ddp", 16, False)],
)
def test_shards_count_together_for_a_memory_limit_and_replicas_once(
    job, tmp_path, kind, room, is_short
):
    found = job.run(cases.memory_warnings, kind, str(tmp_path), room)
    assert found == [["MEMORY_TOO_SMALL"] * is_short, [], [], []]


def test_data_continues_with_another_number_of_data_parallel_ranks(job, tmp_path):
    def global_batches(name, num_shares, num_steps):
        ranks = job.run(cases.read_data, f"{tmp_path}/{name}", num_shares, num_steps)
        return [set().union(*step) for step in zip(*ranks, strict=True)]

    parts = [x for num_shares in (2, 4, 1) for x in global_batches("parts", num_shares, 3)]
    assert parts == global_batches("whole", 2, 9)


def test_state_returns_with_its_own_placements(job):
    assert job.run(cases.restore_other_placements) == [None] * 4


def test_equal_ranks_share_a_file_and_keep_their_own_buffers(job, tmp_path):
    stopped = job.run(cases.restart, "equal", str(tmp_path), 1)
    files = map(load_training_state, sorted(tmp_path.iterdir()))
    assert [(bool(x.inner), len(x.model)) for x in files] == [(True, 7), *[(False, 1)] * 3]
    resumed = job.run(cases.restart, "equal", str(tmp_path), 0)
    assert resumed == [x | {"source": "checkpoint"} for x in stopped]
    assert [x["seen"] for x in resumed] == [1, 2, 3, 4]


@pytest.mark.parametrize(
    "row",
    [
        ("rows", "fresh", "cannot be resharded"),
        ("unequal", "checkpoint", "replicas differed"),
        ("owner", "checkpoint", ""),
    ],
)
def test_another_layout_takes_whole_tensors_or_warns(job, row, tmp_path, caplog):
    way, source, warning = row
    stopped = job.run(cases.restart, way, str(tmp_path), 1)
    resumed = cases.restart_alone(way, str(tmp_path))
    assert resumed["source"] == source
    assert warning in caplog.text if warning else not caplog.text
    holders = [index % 4 if way == "owner" else 0 for index in range(6)]
    expected = [stopped[rank]["state"][index] for index, rank in enumerate(holders)]
    assert resumed["state"] == ([{}] * 6 if source == "fresh" else expected)


def test_a_peer_s_state_that_cannot_be_resharded_is_refused_on_all_ranks(job):
    for reason, _, message in job.run(cases.hand_over_to_other_sharding):
        assert (reason, "cannot be resharded" in message) == ("LAYOUT_MISMATCH", True)


def test_the_download_of_any_rank_counts_as_progress_on_rank_0(job, tmp_path):
    job.run(cases.restart, "local", str(tmp_path), 1)
    assert all(job.run(cases.restart_with_slow_rank, str(tmp_path)))
