"""A learner without a synchronizer, and loaders of every kind."""

from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from learner_client import Learner, State, UsageError
from learner_client.model.parameters import ModuleParameters
from tests.support.learner.learner_kit import alone, descend, flat, make_model, make_settings


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("interval", "num_steps"), [(2, 4), (4, 7), (6, 11)])
def test_it_trains_as_without_a_learner_at_the_pace_of_a_fleet(dtype, interval, num_steps):
    model, plain = make_model(dtype=dtype), make_model(dtype=dtype)
    ours, theirs = (torch.optim.AdamW(each.parameters(), 0.1) for each in (model, plain))
    settings = make_settings(sync_interval=interval, total_global_steps=7)
    with alone(model, ours, settings=settings) as learner:
        for _ in learner.batches([0]):
            assert descend(model, ours) == descend(plain, theirs)
        assert learner.wait_synced()
        assert learner.adopt_published() == learner.global_version.global_step == 7
    assert (learner.status.state, learner.local_step) == (State.LEFT, num_steps)
    assert torch.equal(flat(model), flat(plain))


def test_a_script_without_a_fleet_trains_alone_and_never_copies_a_weight(monkeypatch, caplog):
    for name in ("read_fragment", "write_fragment", "capture"):
        monkeypatch.setattr(ModuleParameters, name, lambda *_: pytest.fail("a copy"))
    model, plain = make_model(), make_model()
    ours, theirs = (torch.optim.AdamW(each.parameters(), 0.1) for each in (model, plain))
    environ = {"DILOCO_AUTOMATIC": "-watchdog", "DILOCO_OF_THE_SCRIPT": "1"}
    with Learner(model, ours, tokens_per_step=16, _environ=environ) as learner:
        for _ in range(30):
            assert descend(model, ours) == descend(plain, theirs)
        assert learner.adopt_published() > 0
    assert torch.equal(flat(model), flat(plain))
    assert [message for message in caplog.messages if "training alone" in message] == [
        "diloco: training alone, without a fleet; `diloco run -- COMMAND` starts one"
    ]


@pytest.mark.parametrize(
    "sign",
    [
        {"_environ": {"DILOCO_LEARNER_ID": "a"}},
        {"_environ": {"DILOCO_ADDRESS": ""}},
        {"_environ": {"DILOCO_TOKEN_FILE": "token"}},
        {"learner_id": "a"},
        {"mode": "fleet"},
    ],
)
def test_a_learner_of_a_fleet_still_needs_its_address(sign):
    with pytest.raises(UsageError, match="has no address"):
        Learner(make_model(), **sign)


@pytest.mark.asyncio
async def test_local_mode_resumes_from_a_saved_state_with_its_progress():
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters())
    async with alone(model, optimizer) as first:
        descend(model, optimizer)
        second, before = alone(model, optimizer), flat(model)
        second.load_state_dict(first.state_dict())
    async with second:
        assert torch.equal(flat(model), before)
        descend(model, optimizer)
    assert (first.local_step, second.local_step, second.global_step) == (1, 2, 2)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"mode": "solo"}, "one of fleet, local"),
        ({"mode": "fleet"}, "to its synchronizer"),
    ],
)
def test_settings_that_conflict_with_the_mode_are_refused(changes, why):
    with pytest.raises(UsageError, match=why):
        alone(make_model(), **changes)


def test_too_few_tensors_raise_an_error_that_names_a_working_strategy():
    model = torch.nn.Linear(8, 8)
    whole_tensors = make_settings(strategy="balanced", overlap=2)
    with pytest.raises(UsageError, match="sub-tensor"), alone(model, settings=whole_tensors):
        pass
    with alone(model, settings=None) as learner:
        assert len(learner.status.versions) > 2
    with alone(model, settings=make_settings(strategy="sub-tensor")) as learner:
        assert len(learner.status.versions) == 4


def seen(loader, total: int, start: int = 0) -> list[int]:
    batches = []
    with alone(make_model(), total=total) as learner:
        for batch in learner.batches(loader, start=start):
            batches.append(int(batch))
            learner.step(num_tokens=1)
    return batches


def test_every_epoch_is_reshuffled_and_a_restart_resumes_mid_epoch():
    loader = DataLoader(range(10), sampler=DistributedSampler(range(10), 2, 1))
    whole = seen(loader, 15)
    assert whole[:5] != whole[5:10]
    assert seen(loader, 8, start=7) == whole[7:]


def test_a_stream_without_length_is_repeated():
    class Stream(IterableDataset):
        def __iter__(self):
            return iter(range(3))

    assert seen(DataLoader(Stream()), 4, start=4) == [1, 2, 0, 1]


def test_an_iterator_loses_no_batch_to_the_end_of_a_run_and_ends_the_loop():
    batches = iter(range(4))
    assert seen(batches, 2) == [0, 1]
    assert seen(batches, 9) == [2, 3]


def test_an_empty_loader_is_refused_instead_of_spinning():
    with pytest.raises(UsageError, match="gave no batch"):
        seen([], 1)


@pytest.mark.parametrize("strategy", ["auto", "balanced"])
def test_default_settings_cut_a_large_tensor_unless_the_saved_state_has_it_whole(strategy):
    model = torch.nn.Sequential(torch.nn.Embedding(1100, 1000), torch.nn.Linear(4, 4))
    expected = "sub-tensor" if strategy == "auto" else strategy
    with alone(model, settings=make_settings(strategy=strategy)) as first:
        assert first.settings.strategy == expected
        second = alone(model)
        second.load_state_dict(first.state_dict())
    with second:
        assert second.settings.strategy == expected
        assert second.status.versions == first.status.versions


def test_progress_follows_the_global_step_and_needs_a_run_with_an_end():
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters())
    with alone(model, optimizer, settings=make_settings(total_global_steps=8)) as learner:
        seen = [learner.progress]
        for _ in learner.batches([0]):
            descend(model, optimizer)
            seen.append(learner.progress)
            assert seen[-1] == learner.global_step / 8
    assert (seen[0], seen[-1]) == (0, 1)
    endless = alone(model, settings=make_settings(total_global_steps=0))
    with endless, pytest.raises(UsageError, match="total_global_steps"):
        _ = endless.progress


def test_seeds_differ_by_base_shard_rank_and_position_and_fit_numpy():
    def seed(base=0, shard=0, index=0, local_step=0, global_step=0):
        place = SimpleNamespace(
            shard=shard, _share=(index, 4), local_step=local_step, global_step=global_step
        )
        place._passes = SimpleNamespace()
        return Learner.seed(place, base)

    names = ("base", "shard", "index", "local_step", "global_step")
    seeds = {seed(), *(seed(**{name: 1}) for name in names)}
    assert len(seeds) == 6
    assert all(0 <= each < 2**32 for each in seeds)
    with alone(make_model()) as learner:
        assert learner.seed() == seed()


@pytest.mark.parametrize("rate", [-1e-3, float("nan"), float("inf")])
def test_an_impossible_learning_rate_is_refused(rate):
    with pytest.raises(UsageError, match="finite"):
        alone(make_model()).record_learning_rate(rate)
