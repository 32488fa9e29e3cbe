"""Loaders share the data without overlap, and DCP resumes exactly and without pickle."""

import contextlib
import pickle
from itertools import islice

import datasets
import pytest
import torch
import torch.distributed.checkpoint as dcp
import wandb
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.tensorboard import SummaryWriter
from torchdata.stateful_dataloader import StatefulDataLoader
from wandb.proto.wandb_internal_pb2 import Record

from examples.common import SAMPLES, ByteModel, train_step
from learner_client import DilocoError, Learner, UsageError
from learner_client.integrations.dcp import load_checkpoint, save_checkpoint
from learner_client.integrations.loading import FleetBatchSampler, ShardedStream
from learner_client.integrations.trackers import Trackers
from tests.extras.running import assert_same
from tests.support.run_settings import paper_settings

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it


@pytest.fixture
def lines(tmp_path):
    """The numbers below 20, in four files."""
    paths = [tmp_path / f"{index}.txt" for index in range(4)]
    for index, path in enumerate(paths):
        path.write_text("\n".join(str(5 * index + line) for line in range(5)))
    return datasets.IterableDataset.from_text(list(map(str, paths)), cache_dir=str(tmp_path))


@pytest.fixture
def no_pickle(monkeypatch):
    for module, name in ((pickle, "load"), (pickle, "loads"), (torch, "load")):
        monkeypatch.setattr(module, name, lambda *_, **__: pytest.fail("a pickle was loaded"))


def numbers(loader, num_batches: int) -> list[int]:
    batches = (x["text"] if isinstance(x, dict) else x for x in islice(loader, num_batches))
    return [int(number) for batch in batches for number in batch]


def sampled(learner, length=20):
    return StatefulDataLoader(range(length), batch_sampler=FleetBatchSampler(learner, length, 2))


def tied(width=8):
    model = ByteModel(width)
    model.head.weight = model.embedding.weight
    model.unused = torch.nn.Parameter(torch.ones(3))
    return model, torch.optim.AdamW(model.parameters())


def test_shards_are_disjoint_and_resume_with_or_without_a_state(serve, lines, tmp_path):
    def streamed(learner, shuffle_buffer=0, **options):
        stream = ShardedStream(lines, learner, samples_per_step=2, shuffle_buffer=shuffle_buffer)
        return StatefulDataLoader(stream, 2, **options)

    def shuffled(learner):
        return streamed(learner, shuffle_buffer=4)

    run = serve(num_learners=2, data_mode="shards")
    a, b = (Learner(ByteModel(), address=run.address, learner_id=name) for name in "ab")
    with a, b:
        orders = {make: numbers(make(a), 20) for make in (sampled, streamed, shuffled)}
        for make, order in orders.items():
            for first in (0, 10, 20):
                assert sorted(order[first : first + 10] + numbers(make(b), 5)) == list(range(20))
            assert make is streamed or order[:10] != order[10:20]
        for make in (sampled, streamed):
            for at in (2, 5, 7):  # within a pass, at its end, in the next
                before, after = make(a), make(a)
                taken = numbers(before, at)
                folder = tmp_path / f"{make.__name__}-{at}"
                save_checkpoint(folder, *tied(), loader=before)
                load_checkpoint(folder, *tied(), loader=after)
                assert taken + numbers(after, 20 - at) == orders[make]
        for _ in islice(zip(sampled(a), streamed(a), strict=True), 7):
            a.step(num_tokens=2)
        for make, order in orders.items():
            assert numbers(make(a), 13) == order[14:]
        in_a_worker = streamed(a, num_workers=1, multiprocessing_context="spawn")
        assert numbers(in_a_worker, 13) == orders[streamed][14:]
        with pytest.raises(UsageError, match="1 files for 2 shards"):
            next(iter(ShardedStream(lines.shard(4, 0), a, samples_per_step=2)))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(
    ("num_workers", "accumulated"), [(0, 2), (1, 2), pytest.param(1, 1, marks=pytest.mark.release)]
)
def test_streams_continue_at_their_own_consumed_samples(lines, tmp_path, num_workers, accumulated):
    """Only ``batches`` can see that a step takes more from the workers than the script declares."""
    (path := tmp_path / "other.txt").write_text("\n".join(map(str, range(100, 120))))
    other = datasets.IterableDataset.from_text(str(path), cache_dir=str(tmp_path))
    first, seen = lines.shard(4, 0), [[], []]
    for _ in range(2):
        model, optimizer = tied()
        options = {"mode": "local", "settings": paper_settings(num_learners=1)}
        with Learner(
            model, optimizer, tokens_per_step=1, checkpoints=tmp_path / "saved", **options
        ) as learner:
            streams = [ShardedStream(x, learner, samples_per_step=1) for x in (first, other)]
            for stream, taken in zip(streams, seen, strict=True):
                next(iter(stream))
                loader = torch.utils.data.DataLoader(stream, num_workers=num_workers)
                batches = learner.batches(loader) if num_workers * accumulated > 1 else iter(loader)
                for _ in range(3):
                    taken.extend(numbers(batches, accumulated))
                    train_step(model, optimizer, SAMPLES[:1])
    steps = range(6 * accumulated)
    assert seen == [[x % 5 for x in steps], [100 + x for x in steps]]


def test_a_loader_that_resumes_drops_no_leased_samples(serve):
    run = serve(data_mode="leases", data_length=20)
    with Learner(ByteModel(), address=run.address, learner_id="a") as learner:
        before, after = sampled(learner), sampled(learner)
        taken = numbers(before, 4)
        after.load_state_dict(before.state_dict())
        assert sorted(taken + numbers(after, 6)) == list(range(20))
        assert sorted(numbers(sampled(learner, 18), 9)) == list(range(18)), "a source of its own"


def test_training_resumes_from_a_checkpoint_bit_for_bit(serve, tmp_path, no_pickle):
    run = serve(num_learners=2, quorum=2, data_mode="shards")  # No merge, so no timing decides.
    folder = tmp_path / "checkpoint"

    def attempt(steps: range):
        model, optimizer = tied()
        learner = Learner(model, address=run.address, learner_id="a")
        loader = sampled(learner)
        decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        states = {"learner": learner, "loader": loader, "decay": decay}
        if steps.start:
            load_checkpoint(folder, model, optimizer, **states)
        with learner:
            for step, indices in zip(steps, loader, strict=False):
                learner.step(num_tokens=2, loss=train_step(model, optimizer, SAMPLES[indices]))
                decay.step()
                if step == 2:
                    save_checkpoint(folder, model, optimizer, **states)
        return model.state_dict()

    assert_same(attempt(range(8)), attempt(range(3, 8)))
    assert {path.suffix for path in folder.iterdir()} == {".safetensors"}


@pytest.mark.parametrize(("kind", "num_steps"), [(torch.optim.SGD, 2), (torch.optim.AdamW, 0)])
def test_saving_an_optimizer_without_state_makes_no_step(kind, num_steps, tmp_path):
    model, _ = tied()
    optimizer = kind(model.parameters(), lr=0.5)
    with Learner(model, optimizer, learner_id="a", tokens_per_step=2, mode="local") as learner:
        for _ in range(num_steps):
            train_step(model, optimizer, SAMPLES[:2])
        save_checkpoint(tmp_path / "saved", model, optimizer, learner=learner)
        assert learner.local_step == num_steps
    assert all(x.grad is None for x in model.parameters())
    other, _ = tied()
    loaded = kind(other.parameters())
    load_checkpoint(tmp_path / "saved", other, loaded)
    assert not optimizer.state
    assert not loaded.state
    assert loaded.param_groups[0]["lr"] == 0.5
    assert_same(other.state_dict(), model.state_dict())


def test_a_stream_refuses_data_it_cannot_split_or_skip(lines):
    learner = Learner(ByteModel(), learner_id="a", mode="local")
    for source in (datasets.IterableDatasetDict(train=lines), datasets.Dataset.from_dict({})):
        with pytest.raises(UsageError, match="streaming=True"):
            ShardedStream(source, learner, samples_per_step=2)
    for sizes in ({"samples_per_step": 0}, {"samples_per_step": 2, "shuffle_buffer": -1}):
        with pytest.raises(UsageError, match="at least"):
            ShardedStream(lines, learner, **sizes)


def test_a_shuffled_stream_resumes_from_successive_checkpoints(lines, tmp_path):
    taken = []
    with Learner(ByteModel(), learner_id="a", mode="local") as learner:
        for attempt in range(3):
            stream = ShardedStream(lines, learner, samples_per_step=2, shuffle_buffer=2)
            loader = StatefulDataLoader(stream, 2)
            if attempt:
                load_checkpoint(tmp_path / f"attempt-{attempt - 1}", *tied(), loader=loader)
            taken += numbers(loader, 2)
            save_checkpoint(tmp_path / f"attempt-{attempt}", *tied(), loader=loader)
    assert len(set(taken)) == len(taken) == 12


def test_states_of_fewer_ranks_are_refused_also_on_a_rank_that_has_its_own(tmp_path):
    model, optimizer = tied()
    decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    save_checkpoint(tmp_path / "saved", model, optimizer, decay=decay)
    torch.distributed.init_process_group("fake", rank=0, world_size=2, store=FakeStore())
    try:
        with pytest.raises(UsageError, match="decay for fewer than 2 ranks"):
            load_checkpoint(tmp_path / "saved", model, optimizer, decay=decay)
    finally:
        torch.distributed.destroy_process_group()


def test_checkpoints_that_cannot_serve_are_refused(tmp_path, no_pickle):
    model, optimizer = tied()
    with pytest.warns(UserWarning, match="single process"):
        dcp.save({"model": model.state_dict()}, checkpoint_id=tmp_path / "default")
    with pytest.raises(UsageError, match="is a pickle, and is not read"):
        load_checkpoint(tmp_path / "default", model, optimizer)
    save_checkpoint(tmp_path / "ours", model, optimizer)
    with pytest.raises(UsageError, match="exists"):
        save_checkpoint(tmp_path / "ours", model, optimizer)
    with pytest.raises(UsageError, match="belongs to another model"):
        load_checkpoint(tmp_path / "ours", *tied(width=9))
    (file,) = (tmp_path / "ours").iterdir()
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(DilocoError, match=r"reading .* failed"):
        load_checkpoint(tmp_path / "ours", model, optimizer)
    optimizer.param_groups[0]["tags"] = {"decayed"}
    with pytest.raises(UsageError, match="tags is a set"):
        save_checkpoint(tmp_path / "odd", model, optimizer)
    assert not (tmp_path / "odd").exists()


def test_a_tracker_that_fails_does_not_end_the_training(tmp_path, monkeypatch, caplog):
    def full(*_):
        raise OSError("no space left")

    monkeypatch.setattr(SummaryWriter, "add_scalar", full)
    with (
        Learner(ByteModel(), learner_id="a", mode="local") as learner,
        Trackers(learner, ["tensorboard"], folder=tmp_path, name="a") as trackers,
    ):
        trackers.log(loss=1.0)
        trackers.log(loss=1.0)
    assert caplog.text.count("tensorboard failed and is disabled") == 1


@pytest.mark.parametrize(("ending", "exit_code"), [(lambda: None, 0), (lambda: 1 / 0, 1)])
def test_wandb_learns_whether_the_training_crashed(ending, exit_code, tmp_path):
    with (
        pytest.raises(ZeroDivisionError) if exit_code else contextlib.nullcontext(),
        Learner(ByteModel(), learner_id="a", mode="local") as learner,
        Trackers(learner, ["tensorboard", "wandb"], folder=tmp_path, name="a"),
    ):
        ending()
    wandb.teardown()
    (offline,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    assert exit_codes(offline.read_bytes()) == [exit_code]


def test_a_restarted_learner_continues_its_wandb_run(serve, tmp_path, monkeypatch):
    run, calls = serve(num_learners=2), []

    def init(**options):
        calls.append((options.get("id"), options.get("resume")))
        if len(calls) == 4:
            raise wandb.errors.CommError("the run was deleted")
        return contextlib.nullcontext()

    monkeypatch.setattr(wandb, "init", init)
    monkeypatch.setenv("WANDB_MODE", "online")
    for name in "abaa":
        with (
            Learner(ByteModel(), address=run.address, learner_id=name) as learner,
            Trackers(learner, ["wandb"], folder=tmp_path, name=name),
        ):
            pass
    first, other, restarted, refused, anew = calls
    assert first == restarted == refused != other
    assert (first[1], anew) == ("allow", (None, None))


def test_a_given_wandb_id_is_kept_with_a_warning_if_learners_may_share_it(
    serve, tmp_path, monkeypatch, caplog
):
    run, calls = serve(num_learners=2), []
    monkeypatch.setattr(wandb, "init", lambda **x: calls.append(x) or contextlib.nullcontext())
    with Learner(ByteModel(), address=run.address, learner_id="east") as learner:
        for given, num_warnings in (("job7-east", 0), ("job7", 1)):
            monkeypatch.setenv("WANDB_RUN_ID", given)
            with Trackers(learner, ["wandb"], folder=tmp_path, name="east"):
                assert caplog.text.count("as in job7-east") == num_warnings
    assert [x.get("id") for x in calls] == [None, None]


@pytest.mark.parametrize(("release", "resume"), [("0.21.4", None), ("0.32.0", "allow")])
def test_offline_parts_share_an_id_only_if_they_resume(
    release, resume, serve, tmp_path, monkeypatch
):
    options = {}
    monkeypatch.setattr(
        wandb, "init", lambda **given: contextlib.nullcontext(options.update(given))
    )
    monkeypatch.setattr(wandb, "__version__", release)
    monkeypatch.setenv("WANDB_MODE", "offline")
    with (
        Learner(ByteModel(), address=serve(num_learners=1).address, learner_id="a") as learner,
        Trackers(learner, ["wandb"], folder=tmp_path, name="a"),
    ):
        assert options["mode"] == "offline"
    assert (options.get("resume"), "id" in options) == (resume, bool(resume))


def exit_codes(log: bytes) -> list[int]:
    """Of a W&B file within one block: a header, then records after 7 bytes with their length."""
    at, found = 7, []
    while at < len(log):
        size = int.from_bytes(log[at + 4 : at + 6], "little")
        record = Record.FromString(log[at + 7 : at + 7 + size])
        found += [record.exit.exit_code] * record.HasField("exit")
        at += 7 + size
    return found
