"""The same samples continue, other samples begin anew, and all else continues by count."""

import contextlib
import json
import random
from functools import partial
from itertools import islice
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    Subset,
)

from learner_client import UsageError, private_names
from learner_client.data.loaded import JoinResult
from learner_client.data.position import DataPosition
from learner_client.data.record import EncodedPosition, LoaderKind
from learner_client.data.sources import SourceMeter
from learner_client.integrations.loading import FleetBatchSampler
from tests.support.learner.learner_kit import alone, make_model, read_ahead, started
from tests.support.messages import mentions


class Process:
    """Calls a `DataPosition` as a learner does. It starts from the checkpoint of an earlier one."""

    def __init__(self, earlier=None, **arrival):
        self.local_step, self.warnings = 0, []
        self.position = DataPosition(lambda _, message: self.warnings.append(message))
        if earlier is not None:
            self.local_step = earlier.local_step
            self.position.load_state_dict(earlier.position.state_dict())
        self.local_step = arrival.setdefault("local_step", self.local_step)
        self.position.join(JoinResult(**arrival))

    def batches(self, loader, start=None):
        def read(reader):
            reader.begin()
            try:
                while True:
                    yield reader.next_batch()
            finally:
                reader.close()

        return read(self.position.add_reader(loader, start, None))

    def train(self, batches, num_steps):
        taken = []
        for batch in islice(batches, num_steps):
            taken.append(batch)
            self.local_step += 1
            self.position.on_step(self.local_step)
        return taken


def trained(*loaders, num_steps=5):
    process = Process()
    process.train(zip(*map(process.batches, loaders), strict=True), num_steps)
    return process


def samples_of(process, loader, num_steps, start=None):
    return torch.cat(process.train(process.batches(loader, start), num_steps)).long().tolist()


def seeded(seed):
    return DataLoader(range(100), 4, shuffle=True, generator=torch.Generator().manual_seed(seed))


def masked(data):
    """Like a masked language model's loader, whose batches are random."""
    return DataLoader(
        data, 4, collate_fn=lambda x: torch.tensor(x) + random.SystemRandom().random() / 2
    )


class Stream(IterableDataset):
    def __init__(self, first=0):
        self.first = first

    def __iter__(self):
        return iter(range(self.first, 100))


class Augmented(Dataset):
    def __init__(self, first=0):
        self.first, self.num_reads = first, 0

    def __len__(self):
        return 10_000

    def __getitem__(self, index):
        self.num_reads += 1
        return self.first + index, random.SystemRandom().random()


@pytest.mark.parametrize("batch_size", [2, 8, 10])
def test_another_batch_size_continues_at_the_same_sample(batch_size):
    first = Process()
    seen = samples_of(first, DataLoader(range(100), 4, shuffle=True), 5)
    loader = DataLoader(range(100), batch_size, shuffle=True, drop_last=True)
    seen += samples_of(Process(first), loader, 80 // batch_size)
    assert sorted(seen) == list(range(100))


def test_a_stream_continues_with_another_batch_size():
    again = Process(trained(DataLoader(Stream(), 4)))
    assert samples_of(again, DataLoader(Stream(), 2), 1) == [20, 21]


@pytest.mark.parametrize(
    ("before", "make_after"),
    [
        (DataLoader(range(100), 4), lambda: DataLoader(range(100, 200), 4)),
        (DataLoader(range(100), 4), lambda: DataLoader(Subset(range(100), range(20, 100)), 4)),
        (DataLoader(range(100), 4), lambda: DataLoader(range(100), 4, sampler=range(99, -1, -1))),
        (DataLoader(Stream(), 4), lambda: DataLoader(Stream(20), 4)),
        (masked(range(100)), lambda: masked(range(100, 200))),
    ],
    ids=["other data", "own subset", "own sampler", "own stream position", "random masks"],
)
@pytest.mark.parametrize("num_steps", [5, 30])
def test_another_loader_begins_as_it_would_and_warns(before, make_after, num_steps):
    again = Process(trained(before, num_steps=num_steps))
    assert (
        samples_of(again, make_after(), 3) == torch.cat([*islice(make_after(), 3)]).long().tolist()
    )
    [warning] = again.warnings
    assert mentions(warning, f"after {num_steps} batches", "start=0", "start=learner.local_step")


@pytest.mark.parametrize(("first", "expected"), [(0, 2000), (7, 7)])
def test_random_augmentation_neither_hides_nor_feigns_other_data(first, expected):
    again = Process(trained(DataLoader(Augmented(), 4), num_steps=500))
    numbers, _ = next(again.batches(DataLoader(data := Augmented(first), 4)))
    assert (numbers[0], data.num_reads) == (expected, 16)


def test_paired_loaders_stay_in_step_if_only_one_is_recognized():
    again = Process(trained(DataLoader(range(100), 4), DataLoader(range(100, 200), 4)))
    loaders = DataLoader(range(100), 4), DataLoader(range(200, 300), 4)
    [pair] = again.train(zip(*map(again.batches, loaders), strict=True), 1)
    assert ([int(x[0]) for x in pair], len(again.warnings)) == ([0, 200], 2)


def test_an_evaluation_on_the_training_data_does_not_use_up_its_place():
    again = Process(trained(range(100)))
    next(again.batches(range(100)))
    assert again.train(again.batches(range(100)), 1) == [5]


def test_a_later_stage_keeps_its_place_while_an_earlier_one_takes_a_step():
    second = Process(trained(range(100, 200)))
    second.train(second.batches(range(50)), 1)
    third = Process(second)
    assert third.train(third.batches(range(100, 200)), 1) == [105]


@pytest.mark.parametrize(
    ("num_steps", "num_dropped", "expected"), [(40, 40, 160), (3, 3, 12), (120, 20, 80)]
)
def test_a_script_that_drops_the_trained_batches_itself_does_not_skip_twice(
    num_steps, num_dropped, expected
):
    again = Process(trained(DataLoader(range(400), 4), num_steps=num_steps))
    batches = islice(again.batches(DataLoader(range(400), 4)), num_dropped, None)
    assert [int(x[0]) for x in again.train(batches, 2)] == [expected, expected + 4]


@pytest.mark.parametrize(("num_taken", "expected"), [(2, 5), (3, 3)])
def test_only_a_first_step_that_repeats_the_skip_goes_back(num_taken, expected):
    again = Process(trained(range(100), num_steps=3))
    batches = islice(again.batches(range(100)), num_taken, None)
    assert again.train(batches, 1) == [expected]
    assert len(again.warnings) == (num_taken == 3)


def test_an_iterator_that_is_skipped_twice_cannot_go_back_and_warns():
    again = Process(trained(iter(range(100)), num_steps=5))
    assert again.train(islice(again.batches(iter(range(100))), 5, None), 1) == [10]
    assert any("batches of an iterator" in x for x in again.warnings)


def test_a_sampler_that_gives_whole_batches_continues():
    def make():
        return DataLoader(torch.arange(100), None, sampler=BatchSampler(range(100), 4, True))

    assert samples_of(Process(trained(make())), make(), 1) == [20, 21, 22, 23]


class Endless:
    def __iter__(self):
        while True:
            yield from torch.randperm(8).tolist()


class Buffered(IterableDataset):
    def __iter__(self):
        for first in range(0, 100, 4):
            yield from random.sample(range(first, first + 4), 4)


class Cropped(Dataset):
    def __init__(self):
        self.generator = random.Random(0)

    def __len__(self):
        return 100

    def __getitem__(self, _):
        return self.generator.randrange(10**9)


@pytest.mark.parametrize(
    "make",
    [
        lambda: DataLoader(range(8), 4, sampler=Endless()),
        lambda: DataLoader(Buffered(), 4),
        lambda: DataLoader(Cropped(), 4),
    ],
)
def test_an_order_that_cannot_be_repeated_gives_a_warning(make):
    again = Process(trained(make()))
    again.train(again.batches(make()), 1)
    [warning] = again.warnings
    assert mentions(warning, "random numbers", "twice")


def test_the_epoch_that_a_script_has_set_is_kept():
    loader = DataLoader(range(8), 8, sampler=DistributedSampler(range(8), 1, 0))
    with alone(make_model()) as learner:
        for epoch in range(3):
            loader.sampler.set_epoch(epoch)
            [expected] = loader
            assert torch.equal(next(learner.batches(loader)), expected)


@pytest.mark.parametrize("bad", [0, 2])
def test_a_script_may_go_on_after_a_bad_sample(bad):
    seen = []
    with alone(make_model()) as learner:
        batches = learner.batches(
            DataLoader(range(9), collate_fn=lambda x: 0 // (x[0] - bad) + x[0])
        )
        for _ in range(5):
            with contextlib.suppress(ZeroDivisionError):
                seen.append(next(batches))
    assert seen == [x for x in range(5) if x != bad]


def test_a_shuffle_seed_that_would_have_no_effect_is_refused():
    with alone(make_model()) as learner, pytest.raises(UsageError, match="RandomSampler"):
        next(learner.batches(range(9), shuffle_seed=1))


def test_a_start_from_the_script_gets_the_recorded_order():
    first = Process()
    seen = samples_of(first, DataLoader(range(100), 4, shuffle=True), 10)
    seen += samples_of(Process(first), DataLoader(range(100), 4, shuffle=True), 15, start=10)
    assert sorted(seen) == list(range(100))


def test_a_position_of_0_3_0_finishes_its_epoch_in_the_order_of_that_release():
    process = Process(local_step=27)
    process.position.load_state_dict({"seed": 77, "epoch": 1, "batches": 27, "local_step": 27})
    order = torch.randperm(100, generator=torch.Generator().manual_seed(hash((77, 1)))).tolist()
    assert samples_of(process, DataLoader(range(100), 4, shuffle=True), 3) == order[8:20]
    assert samples_of(Process(process), DataLoader(range(100), 4, shuffle=True), 20) == order[20:]


def test_another_seed_finishes_the_epoch_in_its_recorded_order():
    first = Process()
    seen = samples_of(first, seeded(1), 5)
    seen += samples_of(second := Process(first), seeded(2), 5)
    seen += samples_of(third := Process(second), seeded(3), 15)
    assert sorted(seen) == list(range(100))
    assert samples_of(Process(third), seeded(4), 1) == next(iter(seeded(4))).tolist()


ROWS = torch.arange(100)[:, None] + torch.arange(50)


class Rows(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def stacked(length, rows):
    return torch.stack(rows)[:, :length]


def cut(length):
    return {"collate_fn": partial(stacked, length)}


@pytest.mark.parametrize(
    "make",
    [
        lambda n: DataLoader(ROWS, 4, **cut(n)),
        lambda n: DataLoader(ROWS, 4, num_workers=2, **cut(40 - n)),
        lambda n: DataLoader(Rows(ROWS), 4, num_workers=1, **cut(n)),
        lambda n: DataLoader(ROWS[:, :n], 4),
        lambda n: DataLoader(Rows(ROWS[:, :n].tolist()), 4, collate_fn=torch.tensor),
        lambda n: (x[:, :n] for x in ROWS.split(4)),
        lambda n: DataLoader(ROWS if n == 8 else list(ROWS), 4),
    ],
    ids=["collation", "workers", "stream", "data set", "token lists", "generator", "other class"],
)
def test_the_same_samples_continue_in_another_form(make):
    again = Process(trained(make(8)))
    [batch] = again.train(again.batches(make(16)), 1)
    assert (batch[0, 0], again.warnings) == (20, [])


def test_a_constant_label_does_not_pass_for_the_same_samples():
    def make(first):
        rows = Rows([({x}, 0) for x in range(first, 100)])
        return DataLoader(rows, 4, collate_fn=lambda rows: torch.tensor([min(x) for x, _ in rows]))

    assert samples_of(Process(trained(make(0))), make(20), 1) == [20, 21, 22, 23]


def test_a_flip_that_the_probes_miss_is_not_taken_for_other_data():
    class Flipped(Dataset):
        def __len__(self):
            return 100

        def __getitem__(self, index):
            return index, draw.randrange(2)

    draw = random.Random(0)
    for _ in range(20):
        again = Process(trained(DataLoader(Flipped(), 16)))
        assert next(again.batches(DataLoader(Flipped(), 16)))[0][0] == 80


@pytest.mark.parametrize(
    ("before", "after", "why"),
    [
        (range(100), range(150), "grown"),
        ([{x} for x in range(100)], [{x} for x in range(100)], "cannot be compared"),
        (None, range(100), "no record"),
    ],
)
def test_data_that_is_not_known_to_be_other_continues_by_count_and_warns(before, after, why):
    again = Process(before and trained(before), local_step=5)
    if before is None:
        again.position.load_from_leader(5, EncodedPosition("of a later release"))
    assert again.train(again.batches(after), 1) == [after[5]]
    [warning] = again.warnings
    assert mentions(warning, "by count", why)


@pytest.mark.parametrize(
    "make",
    [
        lambda: DataLoader(range(100), 4, shuffle=True),
        lambda: DataLoader(range(100), 4, sampler=DistributedSampler(range(100), 1, 0)),
        lambda: DataLoader(Stream(), 4),
    ],
)
def test_the_same_samples_continue_without_a_warning(make, caplog):
    first = Process()
    seen = samples_of(first, make(), 30)[100:]
    seen += samples_of(again := Process(first), make(), 20)
    assert (sorted(seen), again.warnings) == (list(range(100)), [])
    assert not [x for x in caplog.records if x.levelname == "WARNING"]


def test_without_the_service_only_start_positions_a_loader():
    first = trained(range(100), num_steps=30)
    again = Process(first, resumes=False)
    assert again.train(again.batches(range(100)), 1) == [0]
    assert mentions(again.warnings[0], "repeats data", "data_position")
    assert next(Process(first, resumes=False).batches(range(100), 7)) == 7


def test_a_run_without_positions_leaves_the_data_to_the_script():
    again = Process(local_step=5)
    assert again.train(again.batches(range(5, 100)), 1) == [5]
    assert mentions(again.warnings[0], "no record", "start=0")


class SkipsOnce:
    def __init__(self, num_skipped, order=range):
        self.left, self.order = [num_skipped], order

    def __iter__(self):
        return iter(self.order(100)[self.left.pop() if self.left else 0 :])


class StreamSkipsOnce(SkipsOnce, IterableDataset):
    pass


def test_looking_at_a_sampler_does_not_use_up_a_position_that_lies_elsewhere():
    class Sampler:
        def __iter__(self):
            return iter(range(offsets.pop() if offsets else 0, 100))

    offsets = []
    again = Process(trained(DataLoader(range(100), 4, sampler=Sampler())))
    offsets.append(12)
    assert samples_of(again, DataLoader(range(100), 4, sampler=Sampler()), 23) == [
        *range(12, 100),
        *range(4),
    ]


@pytest.mark.parametrize(
    ("make", "num_steps"),
    [
        (lambda n: DataLoader(range(100), 4, sampler=SkipsOnce(n, torch.randperm)), 5),
        (lambda n: DataLoader(StreamSkipsOnce(n), 4), 30),
    ],
    ids=["shuffled sampler", "stream in a later epoch"],
)
def test_looking_at_a_loader_does_not_use_up_its_own_position(make, num_steps):
    again = Process(trained(make(0), num_steps=num_steps))
    torch.manual_seed(3)
    seen = samples_of(again, make(12), 3)
    torch.manual_seed(3)
    assert seen == torch.cat([*islice(make(12), 3)]).tolist()


@pytest.mark.parametrize(
    ("look_up", "expected"),
    [
        (lambda numbers: ROWS[numbers, :8] + 1000, 1000),
        (lambda numbers: ROWS[numbers, :16], 20),
        (lambda numbers: ROWS[numbers, :8].flip(1) if random.random() < 2 else None, 27),
    ],
    ids=["another file", "longer rows", "random augmentation"],
)
def test_row_numbers_are_judged_by_the_rows_that_the_collation_looks_up(look_up, expected):
    again = Process(trained(DataLoader(range(100), 4, collate_fn=lambda x: ROWS[x, :8])))
    assert next(again.batches(DataLoader(range(100), 4, collate_fn=look_up)))[0, 0] == expected


def test_a_record_that_describes_its_loader_by_a_text_continues():
    starts, places = map(json.loads, trained(DataLoader(Stream(), 4)).position.encoded)
    [mark], [details] = starts["marks"], starts.pop("details")
    mark["loader"] = str(LoaderKind(**details["loader"]))
    del places["sources"]
    again = Process(local_step=5)
    again.position.load_from_leader(5, EncodedPosition(json.dumps(starts), json.dumps(places)))
    assert samples_of(again, DataLoader(Stream(), 4), 1) == [20, 21, 22, 23]


def test_a_loader_continues_by_loading_if_pytorch_lacks_a_private_name(monkeypatch):
    def resolve(path):
        raise AttributeError(path)

    monkeypatch.setattr(private_names, "pkgutil", SimpleNamespace(resolve_name=resolve))
    again = Process(trained(DataLoader(range(100), 4)))
    assert samples_of(again, DataLoader(range(100), 4), 1) == [20, 21, 22, 23]
    assert mentions(again.warnings[0], "lacks", "loading and dropping")


@pytest.mark.parametrize(
    "make",
    [
        lambda i, n: DataLoader(range(192)[i::n], 12 // n),
        lambda i, n: DataLoader(range(192), 12 // n, sampler=DistributedSampler(range(192), n, i)),
        lambda i, n: DataLoader(Rows(range(192)[i::n]), 12 // n),
        lambda i, n: torch.arange(192)[i::n].split(12 // n),
        lambda i, n: DataLoader(range(192), 12, collate_fn=lambda x: torch.tensor(x[i::n])),
    ],
    ids=["strided", "distributed", "stream", "list", "global batches"],
)
def test_a_resized_island_takes_the_global_batches_of_an_undisturbed_one(make):
    def global_batches(sizes):
        ranks = [None]
        for size in sizes:
            ranks = [Process(ranks[i % len(ranks)], share=(i, size)) for i in range(size)]
            parts = [
                x.train(x.batches(make(i, size)), 30 // len(sizes)) for i, x in enumerate(ranks)
            ]
            yield from (sorted(torch.cat(step).tolist()) for step in zip(*parts, strict=True))
            warned.append(bool(ranks[0].warnings))

    warned = []
    assert list(global_batches([2, 4, 4, 3, 1])) == list(global_batches([2]))
    assert warned[:5] == [False, True, False, True, True]


def test_a_script_that_positions_a_resized_island_is_left_alone():
    again = Process(trained(DataLoader(range(100), 4)), share=(0, 2))
    assert samples_of(again, DataLoader(range(20, 100, 2), 2), 1) == [20, 22]


def test_the_steps_after_the_record_are_skipped_too():
    first = Process()
    first.train(zip(*[first.batches(range(100))] * 3, strict=True), 5)
    assert next(Process(first, local_step=9).batches(range(100))) == 27


def test_a_script_that_skips_to_its_own_older_checkpoint_leaves_nothing_out():
    again = Process(trained(range(1000), num_steps=130), has_checkpoints=False)
    assert again.train(islice(again.batches(range(1000)), 100, None), 3)[1:] == [130, 131]
    assert mentions(again.warnings[0], "skips data by itself")


@pytest.mark.parametrize("data", [range(100), range(500, 600)])
def test_start_0_in_a_branch_discards_only_the_position_of_the_parent(data):
    branch = Process(trained(range(100), num_steps=30), run_uid="b", is_branch=True)
    assert branch.train(branch.batches(data, 0), 3) == list(data[:3])
    again = Process(branch, run_uid="b", is_branch=True)
    assert again.train(again.batches(data, 0), 1) == [data[3]]
    assert branch.warnings == again.warnings == []


def test_start_0_outside_a_branch_is_obeyed_with_a_warning():
    again = Process(trained(range(100), num_steps=30))
    assert again.train(again.batches(range(100), 0), 1) == [0]
    assert mentions(again.warnings[0], "repeats data")


def test_a_smaller_branch_begins_a_new_stream_at_its_start():
    parent = Process(share=(0, 2))
    samples_of(parent, DataLoader(Stream(), 4), 5)
    branch = Process(parent, run_uid="b", is_branch=True)
    assert samples_of(branch, DataLoader(Stream(50), 2), 1) == [50, 51]


def test_a_trainer_gets_its_epochs_and_prefetched_batches_again(tmp_path):
    with started(tmp_path) as (learner, step):
        batches = learner.resume_loader(range(5))
        assert (list(batches.rest_of_epoch()), batches.reader.match) == ([0, 1, 2, 3, 4], None)
        assert list(islice(batches.rest_of_epoch(), 3)) == [0, 1, 2]
        batches.reader.num_ahead = 1
        step()
    with started(tmp_path) as (learner, _):
        batches = learner.resume_loader(range(5), set_epoch=(epochs := []).append)
        assert (batches.place, bool(batches.reader.match), next(batches)) == ((1, 2, 7), True, 2)
        batches.reader.epochs.end_epoch()
        assert (next(batches), epochs) == (0, [1, 2])


def test_the_fleet_sampler_continues_with_another_batch_size(tmp_path):
    seen = []
    for batch_size in (4, 2, 2, 8, 4):
        with started(tmp_path) as (learner, step):
            index, count = learner.rank_shard
            for batch in islice(FleetBatchSampler(learner, 60 * count, batch_size), 3):
                seen += batch
                step()
    assert sorted(seen) == list(range(index, 60 * count, count))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(
    "read",
    [
        lambda learner, x: learner.batches(DataLoader(range(999), batch_sampler=x)),
        lambda _, x: read_ahead(x),
        lambda _, x: iter(DataLoader(range(999), batch_sampler=x, num_workers=1)),
    ],
    ids=["batches", "trainer", "workers"],
)
def test_stages_and_accumulation_continue_at_the_consumed_samples(tmp_path, caplog, read):
    seen = []
    for stages in ([(4, 3), (2, 1)], [(2, 3)], [(1, 2), (8, 1)]):
        with started(tmp_path) as (learner, step):
            for batch_size, accumulated in stages:
                batches = read(learner, FleetBatchSampler(learner, 999, batch_size))
                for _ in range(3):
                    seen += [int(x) for batch in islice(batches, accumulated) for x in batch]
                    step()
    assert "DATA_NOT_RESUMED" not in caplog.text
    with started(tmp_path / "whole") as (learner, _):
        assert seen == next(iter(FleetBatchSampler(learner, 999, 90)))


def test_each_source_begins_at_0_and_keeps_its_own_count(tmp_path):
    seen = {0: [], 1: []}
    for seeds in ([0, 1], [1, 0]):
        with started(tmp_path) as (learner, step):
            for seed in seeds:
                for batch in islice(FleetBatchSampler(learner, 999, 4, seed=seed), 3):
                    seen[seed] += batch
                    step()
    with started(tmp_path / "whole") as (learner, _):
        assert seen == {x: next(iter(FleetBatchSampler(learner, 999, 24, seed=x))) for x in seen}


@pytest.mark.parametrize(("tallies", "expected"), [([[4, 1, 100], [2, 1, 0]], 136), ([], 36)])
def test_a_source_continues_where_an_earlier_release_would(tallies, expected):
    name, again = "FleetBatchSampler of 999 with seed 0", Process(local_step=9)
    starts = {"marks": [], "tallies": [[name, *x] for x in tallies], "run_uid": "", "shard": 0}
    again.position.load_from_leader(
        7, EncodedPosition(json.dumps(starts), '{"marks": [], "trainer": {}}')
    )
    sources = again.position.sources
    assert sources.samples_before(SourceMeter(name, 4, lambda: (sources, 1)), 1) == expected
