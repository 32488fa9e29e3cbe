"""Islands whose ranks carry their own ranges, against a single process in the same run."""

import asyncio
import contextlib
import os
import signal
from pathlib import Path

import pytest
import torch

from benchmarks.harness.polling import until
from learner_client import OptimizerState
from tests.support.learner import parallel_cases as cases
from tests.support.learner.island_ranks import Job, forget_groups
from tests.support.learner.served_synchronizer import served
from tests.support.synchronizer.shard_kit import running, settings_for

pytestmark = [pytest.mark.integration, pytest.mark.asyncio]
release = pytest.mark.release
NUM_ROUNDS = 7
NUM_PARAMETERS = sum(x.numel() for x in cases.plain_model().parameters())
INT4 = {"codec_up": "int4+zstd", "codec_down": "int4+zstd", "error_feedback": True}
MIXED = {"codec_up": "bf16+zstd", "codec_down": "int2"}
SUSPECTED = "warns: parameter '0.weight' began with different weights on ranks 0 and 1"


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    """Returns island number 0 or 1, and starts its ranks again if a test has ended them."""
    started: dict[int, Job] = {}

    def job(number: int = 0):
        if number in started and not started[number].is_usable:
            started.pop(number).close()
        if number not in started:
            started[number] = Job(cases.__name__, tmp_path_factory.mktemp("ranks"))
        run = started[number].run
        run(forget_groups)
        return lambda *arguments: asyncio.ensure_future(asyncio.to_thread(run, *arguments))

    yield job
    for each in started.values():
        each.close()


def alone(**changes):
    return settings_for(num_learners=1, quorum=1, strategy="sub-tensor", **changes)


async def rounds_of_one_process(replica, learner, model, count):
    await until(lambda: replica.engine.streams)
    first = learner.global_step
    for number in range(1, count + 1):
        cases.train(model)
        learner.step(num_tokens=8)
        await until(lambda n=number: learner.wait_synced(0, global_step=first + n))
        await until(lambda n=number: learner.status.pushes.get("ACCEPTED") == n)
    return [[x.digest.hex() for _, x in sorted(learner.status.versions.items())]] * 4


_known_digests = {}


async def digests_of_one_process(path, settings, dtype="float32"):
    if (key := (repr(settings), dtype)) not in _known_digests:
        model = cases.plain_model(dtype)
        async with running(path, 0, settings) as replica, replica.learner(model, "one") as learner:
            _known_digests[key] = await rounds_of_one_process(replica, learner, model, NUM_ROUNDS)
    return _known_digests[key]


@pytest.mark.parametrize(
    ("kind", "num_shards", "changes", "dtype", "places"),
    [
        ("tensor", 0, INT4, "float32", [0, 0, 1, 1]),
        ("experts", 3, INT4, "float32", [0, 1, 2, 3]),
        ("pipeline", 2, {}, "bfloat16", [0, 1, 0, 1]),
        pytest.param("parts", 0, MIXED, "float32", [0, 0, 1, 1], marks=release),
        pytest.param("zero 2", 2, INT4, "float32", [0, 1, 2, 3], marks=release),
        pytest.param("by hand", 0, INT4, "float32", [0, 0, 1, 1], marks=release),
        pytest.param("zero 3", 0, INT4, "float32", [0, 1, 2, 3], marks=release),
        pytest.param("zero stages", 0, {}, "float32", [0, 1, 0, 1], marks=release),
        pytest.param("ddp", 3, INT4, "bfloat16", [0, 1, 2, 3], marks=release),
    ],
)
async def test_every_parallelism_publishes_the_bits_of_one_process(
    jobs, tmp_path, *, kind, num_shards, changes, dtype, places
):
    job, settings = jobs(), alone(**changes)
    expected = await digests_of_one_process(tmp_path / "one", settings, dtype)
    async with running(tmp_path / "island", num_shards, settings) as replica:
        found = await job(cases.enter, kind, replica.address, {}, dtype)
        assert found == [[place, max(places) + 1] for place in places]
        assert await job(cases.downloaded) == [0] * 4, "it has seeded the weights"
        assert await job(cases.rounds, NUM_ROUNDS) == expected
        pushed, held = await job(cases.traffic, "pushed"), await job(cases.held_elements)
        await job(cases.leave)
    assert sum(held) == NUM_PARAMETERS
    assert max(held) < 0.35 * NUM_PARAMETERS
    assert max(pushed) < 0.35 * sum(pushed)


@pytest.mark.parametrize(
    ("cause", "num_shards"),
    [
        pytest.param("credentials", 0, marks=release),
        ("route", 3),
        pytest.param("limit", 0, marks=release),
    ],
)
async def test_rank_0_relays_the_same_bits_if_another_rank_cannot_connect(
    jobs, tmp_path, monkeypatch, cause, num_shards
):
    job, settings = jobs(), alone(**INT4)
    expected = await digests_of_one_process(tmp_path / "one", settings)
    async with running(tmp_path / "island", num_shards, settings) as replica:
        if cause == "limit":
            monkeypatch.setattr(type(replica.engine.fragments), "max_parts", 1)
        else:
            await job(cases.lack_credentials if cause == "credentials" else cases.cut_off, 2)
        await job(cases.enter, "tensor", replica.address, {})
        assert await job(cases.rounds, NUM_ROUNDS) == expected
        assert (await job(cases.traffic, "pushed"))[1:] == [0, 0, 0]
        await job(cases.leave)


async def test_rank_0_takes_over_the_push_of_a_rank_that_loses_its_route(jobs, tmp_path):
    job, settings = jobs(), alone(**INT4)
    expected = await digests_of_one_process(tmp_path / "one", settings)
    async with running(tmp_path / "island", 0, settings) as replica:
        await job(cases.enter, "tensor", replica.address, {})
        await job(cases.rounds, 3)
        await job(cases.cut_off, 2)
        assert await job(cases.rounds, NUM_ROUNDS - 3) == expected
        await job(cases.leave)


async def test_neither_other_owners_nor_a_corrupt_part_change_the_bits(jobs, tmp_path):
    job, settings = jobs(), alone(**INT4)
    expected = await digests_of_one_process(tmp_path / "one", settings)
    async with running(tmp_path / "island", 2, settings) as replica:
        await job(cases.allow_any_owners)
        await job(cases.enter, "tensor", replica.address, {})
        await job(cases.corrupt_next_update, 2)
        assert await job(cases.rounds, NUM_ROUNDS) == expected
        await job(cases.leave)


async def test_ranks_that_share_a_batch_count_once(jobs, tmp_path):
    job, events = jobs(), []
    async with running(tmp_path, 0, settings_for(num_learners=3, quorum=3)) as replica:
        handle = replica.engine.handle
        replica.engine.handle = lambda event: (events.append(event), handle(event))[1]
        await job(cases.enter, "tensor", replica.address, {})
        shards, seeds = zip(*await job(cases.tokens_and_samples), strict=True)
        await until(lambda: any(hasattr(x, "loss") for x in events))
        await job(cases.leave)
    step = next(x for x in events if hasattr(x, "loss"))
    assert (step.num_tokens, step.loss) == (30, pytest.approx((10 * 1 + 20 * 2) / 30))
    assert shards == ([0, 6], [0, 6], [3, 6], [3, 6])
    assert seeds[0] == seeds[1] != seeds[2] == seeds[3]


@pytest.mark.parametrize(
    ("which", "expected"),
    [
        ("stages with the same names", ["LAYOUT_MISMATCH", "0.weight"]),
        ("parts with the same names", ["LAYOUT_IMPOSSIBLE", "0.weight"]),
        ("a missing layer", ["LAYOUT_MISMATCH", "1.bias"]),
        ("an unknown tie", ["CONFIG_INVALID", ""]),
        ("a missing batch", ["CONFIG_INVALID", ""]),
    ],
)
async def test_ranks_that_do_not_form_one_model_are_refused(jobs, which, expected):
    assert await jobs()(cases.mistake, which) == [expected] * 4


@pytest.mark.parametrize("kind", ["pipeline", pytest.param("tensor", marks=release)])
async def test_the_optimizer_state_survives_a_restart(jobs, tmp_path, kind):
    await jobs()(cases.restart, kind, str(tmp_path), True)
    assert await jobs()(cases.restart, kind, str(tmp_path), False) == [True] * 4


@pytest.mark.parametrize(
    ("saving", "loading"),
    [
        ("zero stages", "zero 3"),
        pytest.param("zero stages", "zero stages", marks=release),
        pytest.param("by hand", "zero 2", marks=release),
        pytest.param("zero 3", "tensor", marks=release),
        pytest.param("tensor", "by hand", marks=release),
    ],
)
async def test_the_optimizer_state_of_any_placement_is_resharded(jobs, tmp_path, saving, loading):
    await jobs()(cases.restart, saving, str(tmp_path), True)
    assert await jobs()(cases.restart, loading, str(tmp_path), False) == [True] * 4


async def test_updates_reach_flat_master_weights_without_rounding(jobs, tmp_path):
    job = jobs()
    async with running(tmp_path, 0, alone()) as replica:
        await job(cases.enter, "zero stages", replica.address, {}, "bfloat16")
        await job(cases.rounds, 2)
        assert await job(cases.has_published_weights) == [True] * 4
        await job(cases.leave)


FURTHER_REPLICAS = [
    ("experts after a warm-up", "step 3: parameter '1.weight' drifts apart"),
    ("ignored and averaged by hand", "trains"),
    ("ignored, with equal gradients", "warns: parameter '1.weight' is ignored by DDP"),
    ("nothing but shards", "step 2: parameter '0.weight' drifts apart"),
    ("weights averaged, different first weights", "trains"),
    ("local SGD, averaged first", "warns: parameter '0.weight' drifts apart"),
    ("local SGD, never averaged", "step 65: parameter '0.weight' drifts apart"),
    ("halves, called with keywords", "step 1: parameter '0.weight' began with different"),
    ("halves, accumulated", "step 1: parameter '0.weight' began with different"),
    ("halves with data parallelism", "step 1: parameter '0.weight' began with different"),
    ("one batch, SyncBatchNorm, no averaging", SUSPECTED),
    ("one batch, gathered features", SUSPECTED),
    ("one batch, gathered features, averaged in two levels", SUSPECTED),
    ("one batch, gathered features, broadcast", SUSPECTED),
    ("gathered features after a dry run", "trains"),
    ("different first weights, one batch", "trains"),
    ("gathered features", "trains"),
    ("broadcast after the step", "trains"),
    ("local steps from step 6 on", "warns: parameter '0.weight' drifts apart"),
]


@pytest.mark.parametrize(
    ("which", "expected"),
    [
        ("halves of a layer", "step 1: parameter '0.weight' began with different weights"),
        ("experts", "step 2: parameter '1.weight' drifts apart between ranks 0 and 1"),
        ("experts that DDP ignores", "step 2: parameter '1.weight' drifts apart"),
        ("ignored experts with a placement", "trains"),
        ("weights averaged after each step", "trains"),
        ("local SGD", "warns: parameter '0.weight' drifts apart"),
        ("one batch, SyncBatchNorm", SUSPECTED),
        ("experts, unchecked", "trains"),
        ("experts with a placement", "trains"),
        ("different first weights", "trains"),
        ("noisy kernels", "trains"),
        *(pytest.param(*x, marks=release) for x in FURTHER_REPLICAS),
    ],
)
async def test_plain_tensors_of_one_name_must_be_replicas(jobs, which, expected):
    with served(strategy="sub-tensor") as hub:
        (found,) = set(await jobs()(cases.replicas, which, hub.address))
    assert found.startswith(expected)
    assert expected == "trains" or "placement=" in found


@pytest.mark.parametrize(
    ("which", "expected"), [("experts", [False]), ("local SGD", [False, True])]
)
async def test_nothing_is_pushed_while_the_replicas_may_be_refused(jobs, tmp_path, which, expected):
    async with running(tmp_path, 0, alone()) as replica:
        assert (await jobs()(cases.copies_by_step, which, replica.address))[0] == expected


@pytest.mark.parametrize("name", ["blocks", "memories"])
async def test_a_models_own_attributes_are_not_taken_for_placements(jobs, name):
    assert await jobs()(cases.step_with_attribute, name) == [[x, 4] for x in range(4)]


async def test_frozen_replicas_that_differ_get_a_warning(jobs):
    assert await jobs()(cases.warnings_of_frozen_replicas, False) == [[]] * 4
    assert await jobs()(cases.warnings_of_frozen_replicas, True) == [["0.weight"], [], [], []]


@pytest.mark.parametrize("kind", ["tensor", pytest.param("zero 2", marks=release)])
async def test_a_restart_keeps_the_progress_of_fragments_without_an_update(jobs, tmp_path, kind):
    # Without an optimizer, the check would take the training for a change after the last step.
    job, options = jobs(), {"checkpoints": str(tmp_path / "own"), "check_updates": False}
    async with running(tmp_path / "run", 0, alone()) as replica:
        await job(cases.enter, kind, replica.address, options)
        first = await job(cases.checksum)
        await job(cases.rounds, 2)
        before = await job(cases.checksum)
        await job(cases.leave)
        await job(cases.enter, kind, replica.address, options)
        assert await job(cases.checksum) == before != first
        await job(cases.rounds, 1)
        await job(cases.leave)


# -- recovery and faults -------------------------------------------------------------------------


def two_of(num_learners, **changes):
    fast = {"push_floor_s": 1.0, "push_timeout_s": 4.0, "startup_wait_s": 0.0, "sync_interval": 6}
    return settings_for(
        num_learners=num_learners, quorum=1, strategy="sub-tensor", **fast | changes
    )


@contextlib.asynccontextmanager
async def following(job, stop_file: Path):
    """Lets an island step. The list receives each rank's outcome."""
    outcomes, stepping = [], job(cases.follow, str(stop_file))
    try:
        yield outcomes
    finally:
        await asyncio.to_thread(stop_file.touch)
        outcomes += await stepping


@contextlib.asynccontextmanager
async def training(replica, *, has_moments=False, **options):
    """A single process that keeps training."""
    model = cases.plain_model()
    optimizer = cases.with_moments(model) if has_moments else None
    state = optimizer and OptimizerState(model, optimizer)

    async def loop():
        while True:
            cases.train(model)
            learner.step(num_tokens=8)
            await asyncio.sleep(0.3)  # stands for the rest of an inner step

    async with replica.learner(model, "one", inner_state=state, **options) as learner:
        task = asyncio.create_task(loop())
        try:
            yield learner
        finally:
            task.cancel()


@pytest.mark.parametrize(
    ("giving", "taking", "num_shards"),
    [
        ("tensor", "pipeline", 3),
        pytest.param("experts", "parts", 0, marks=release),
        pytest.param("zero 3", "by hand", 0, marks=release),
        pytest.param("by hand", "zero 2", 0, marks=release),
        pytest.param("zero stages", "zero stages", 0, marks=release),
    ],
)
async def test_islands_recover_from_rank_to_rank(jobs, tmp_path, giving, taking, num_shards):
    donor, taker = jobs(0), jobs(1)
    async with running(tmp_path, num_shards, two_of(2, push_timeout_s=30.0)) as replica:
        await donor(cases.enter, giving, replica.address, {"has_moments": True})
        async with following(donor, tmp_path / "stop"):
            await until(lambda: replica.committed)
            await taker(
                cases.enter, taking, replica.address, {"learner_id": "b", "recover": "peer"}
            )
        assert await taker(cases.has_first_moments) == [True] * 4
        # Two stages that cut a tied tensor differently cannot compare their states, and send both.
        twice = cases.plain_model().embed.weight.numel() if giving == "zero stages" else 0
        for job in (donor, taker):
            carried = await job(cases.traffic, "in lanes")
            assert sum(carried) == 4 * (NUM_PARAMETERS + twice)
            assert max(carried) < 0.35 * sum(carried)
            await job(cases.leave)


@release
async def test_a_recovery_whose_lanes_fail_goes_through_rank_0(jobs, tmp_path):
    donor, taker = jobs(0), jobs(1)
    async with running(tmp_path, 0, two_of(2)) as replica:
        await donor(cases.enter, "tensor", replica.address, {"has_moments": True})
        await donor(cases.break_lanes, 1)
        async with following(donor, tmp_path / "stop"):
            await until(lambda: replica.committed)
            await taker(cases.enter, "ddp", replica.address, {"learner_id": "b", "recover": "peer"})
        assert await taker(cases.has_first_moments) == [True] * 4
        for job in (donor, taker):
            await job(cases.leave)


@release
@pytest.mark.parametrize(
    ("saving", "loading", "num_shards"), [("tensor", "experts", 2), ("ddp", "ddp", 0)]
)
async def test_an_island_downloads_only_the_updates_since_its_checkpoint(
    jobs, tmp_path, saving, loading, num_shards
):
    job, model = jobs(), cases.plain_model()
    int4 = {"codec_up": "int4", "codec_down": "int4"}
    settings = settings_for(quorum=1, strategy="sub-tensor", startup_wait_s=0.0, **int4)
    saved = {"checkpoints": str(tmp_path / "saved")}
    async with running(tmp_path / "store", num_shards, settings) as replica:
        await job(cases.enter, saving, replica.address, saved | {"has_moments": True})
        await job(cases.rounds, settings.num_fragments)
        await job(cases.leave)
        async with replica.learner(model, "one") as peer:
            expected = await rounds_of_one_process(replica, peer, model, 2 * settings.num_fragments)
        await job(cases.enter, loading, replica.address, saved)
        assert await job(cases.rounds, 0) == expected
        assert await job(cases.has_first_moments) == [True] * 4
        assert 1.0 < (await job(cases.downloaded))[0] / NUM_PARAMETERS < 1.04
        await job(cases.rounds, 1)
        await job(cases.leave)

        # The published copies also pass from the ranks' files to one process, and back.
        state = OptimizerState(model, torch.optim.SGD(model.parameters(), momentum=0.5))
        async with replica.learner(model, "island", inner_state=state, **saved) as single:
            assert single.status.bytes_down == 0
            expected = await rounds_of_one_process(replica, single, model, 1)
        await job(cases.enter, saving, replica.address, saved | {"is_restored": True})
        assert await job(cases.moments) == [None] * 4, "the script's optimizer is left alone"
        assert await job(cases.rounds, 0) == expected
        assert await job(cases.downloaded) == [0] * 4
        await job(cases.leave)


async def test_a_pipeline_recovers_from_one_process(jobs, tmp_path):
    job = jobs()
    async with running(tmp_path, 0, two_of(2)) as replica, training(replica, has_moments=True):
        await until(lambda: replica.committed)
        await job(cases.enter, "parts", replica.address, {"recover": "peer"})
        assert await job(cases.has_first_moments) == [True] * 4
        await job(cases.leave)


def is_struck(pid):
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] in "TZ"
    return True


async def goes_on_without(replica, learner, pid, action):
    """Waits until a rank is struck and the other learner has had more rounds, then thaws it."""
    await until(lambda: is_struck(pid))
    for _ in range(4):
        await until(lambda n=learner.global_step: learner.global_step > n)
    if action == "SIGSTOP":
        os.kill(pid, signal.SIGCONT)


def check_no_round_is_lost(replica, learner):
    state = replica.engine.core.state
    assert (state.term, replica.engine.failure) == (1, None)
    assert state.committed >= learner.global_step >= 4
    assert learner.status.num_digest_mismatches == 0


def faults(*points, default):
    found = [(x, rank, y) for x in points for rank in (0, 2) for y in ("SIGSTOP", "SIGKILL")]
    return [x if x == default else pytest.param(*x, marks=release) for x in found]


@pytest.mark.parametrize(
    ("point", "rank", "action"), faults("push", "update", default=("push", 2, "SIGSTOP"))
)
async def test_a_struck_rank_stops_only_its_island(jobs, tmp_path, point, rank, action):
    job = jobs()
    async with running(tmp_path, 0, two_of(2)) as replica, training(replica) as learner:
        await job(cases.enter, "tensor", replica.address, {})
        pids = await job(cases.strike, rank, point, action)
        async with following(job, tmp_path / "stop") as outcomes:
            await goes_on_without(replica, learner, pids[rank], action)
            island = replica.engine.core.state.roster.find("island")
            if action == "SIGSTOP":
                await until(lambda n=island.num_accepted: island.num_accepted > n)
        check_outcomes(outcomes, rank, action)
        check_no_round_is_lost(replica, learner)
        if action == "SIGSTOP":
            await job(cases.leave)


def check_outcomes(outcomes, rank, action):
    killed = ["dead" if x == rank else "UNAVAILABLE" for x in range(4)]
    assert outcomes == (["stopped"] * 4 if action == "SIGSTOP" else killed)


@pytest.mark.parametrize(("point", "rank", "action"), faults("donation", "recovery", default=None))
async def test_a_rank_struck_in_a_recovery_leaves_no_half_state(
    jobs, tmp_path, point, rank, action
):
    donor, taker = jobs(0), jobs(1)
    async with running(tmp_path, 0, two_of(3)) as replica, training(replica) as learner:
        await donor(cases.enter, "tensor", replica.address, {"has_moments": True})
        pids = await (donor if point == "donation" else taker)(cases.strike, rank, point, action)
        async with following(donor, tmp_path / "stop") as outcomes:
            island = replica.engine.core.state.roster.find("island")
            await until(lambda: island.num_accepted)
            options = {"learner_id": "b", "recover": "peer"}
            joining = taker(cases.enter_or_exit, "pipeline", replica.address, options)
            await goes_on_without(replica, learner, pids[rank], action)
            joined = await joining
        check_no_round_is_lost(replica, learner)
        if point == "recovery" and action == "SIGKILL":
            check_outcomes(joined, rank, action)
        else:
            # A recovery that fails restores nothing on any rank, and one that succeeds everything.
            assert await taker(cases.moments) in ([None] * 4, [True] * 4)
            await taker(cases.leave)
        check_outcomes(outcomes, rank, action if point == "donation" else "SIGSTOP")
        if outcomes == ["stopped"] * 4:
            await donor(cases.leave)
