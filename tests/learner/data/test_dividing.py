"""Sites read ordinary loaders through ``batches``, with no option. The run's model is the judge."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset, default_collate

from learner_client import Learner, load_published
from learner_client.integrations.loading import FleetBatchSampler
from tests.support.learner.published_kit import synchronizer
from tests.support.tiers import for_release

pytestmark = pytest.mark.integration

LENGTH = 240
NUM_SLOTS = 2 * LENGTH
BATCH_SIZE = 4


class Numbers(IterableDataset):
    def __iter__(self):
        return ((torch.tensor(number),) for number in range(LENGTH))


def rows(first=0, length=LENGTH):
    return TensorDataset(torch.arange(first, first + length))


def shuffled(data):
    return DataLoader(data, BATCH_SIZE, shuffle=True, generator=torch.Generator().manual_seed(0))


def through_sampler(learner, data):
    return DataLoader(data, batch_sampler=FleetBatchSampler(learner, len(data), BATCH_SIZE))


def make_model():
    """Each fragment has a weight for each sample, which only a step on that sample moves."""
    return torch.nn.ParameterList(torch.zeros(NUM_SLOTS) for _ in range(3))


class Site:
    """A process of a script. `seen` has the samples of its steps."""

    def __init__(self, fleet, name, **options):
        self.model, self.seen = make_model(), []
        self._optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self._options = {"address": fleet.address, "learner_id": name, "tokens_per_step": 1}
        self._options |= options

    def run(self, make_loader, *, epochs=None, on_join=lambda: None):
        with Learner(self.model, self._optimizer, **self._options) as learner:
            on_join()
            for (samples,) in learner.batches(make_loader(learner), epochs=epochs):
                self._train(samples)
                learner.wait_synced(0.05, global_step=learner.local_step // 4)  # or it outruns them
        return self

    def run_until_killed(self, loader, num_rounds):
        """Waits for a new round after every four steps, however slow the leader is."""
        with Learner(self.model, self._optimizer, **self._options) as learner:
            batches = iter(learner.batches(loader))
            for _ in range(num_rounds):
                next_round = learner.global_step + 1
                for (samples,) in itertools.islice(batches, 4):
                    self._train(samples)
                assert learner.wait_synced(30, global_step=next_round)
            learner.close("killed")
        return self

    def run_in_step(self, make_loader, on_join):
        """Trains to the end, with at most three steps per round however slow the leader is."""
        with Learner(self.model, self._optimizer, **self._options) as learner:
            on_join()
            next_round = 1
            for (samples,) in learner.batches(make_loader(learner)):
                self._train(samples)
                if learner.local_step % 3 == 0 and not learner.finished:
                    assert learner.wait_synced(30, global_step=next_round)
                    next_round = learner.global_step + 1
        return self

    def _train(self, samples):
        self._optimizer.zero_grad()
        sum(weights[samples].sum() for weights in self.model).backward()
        self._optimizer.step()
        self.seen += samples.tolist()


def short_run(num_learners, **length):
    exact = {"outer_optimizer": "nesterov", "codec_up": "fp32", "codec_down": "fp32"}
    short = {"num_fragments": 3, "sync_interval": 12, "overlap": 1, "data_lease_length": 16}
    return synchronizer(num_learners=num_learners, **length, **exact, **short)


def run_of_passes(num_learners):
    return short_run(num_learners, epochs=1)


def run_sites(fleet, *make_loaders, run=Site.run, **options):
    joined = threading.Barrier(len(make_loaders), timeout=30)
    with ThreadPoolExecutor() as threads:
        runs = [
            threads.submit(run, Site(fleet, f"site-{i}"), make, on_join=joined.wait, **options)
            for i, make in enumerate(make_loaders)
        ]
        return [x.result(60) for x in runs]


def published(fleet):
    model = make_model()
    load_published(model, fleet.address)
    return torch.stack(list(model))


def merged(fleet):
    """Returns the samples that have reached every fragment."""
    return set(published(fleet).ne(0).all(dim=0).nonzero().flatten().tolist())


SHARED = {
    "shuffled": lambda _: shuffled(rows()),
    "stream": lambda _: DataLoader(Numbers(), BATCH_SIZE),
    "in order": lambda _: DataLoader(rows(), BATCH_SIZE),
    "list": lambda _: list(DataLoader(rows(), BATCH_SIZE)),
    "generator": lambda _: (batch for batch in DataLoader(rows(), BATCH_SIZE)),
    "sampler": lambda learner: through_sampler(learner, rows()),
}


@pytest.mark.parametrize("kind", ["shuffled", "stream", *for_release(*list(SHARED)[2:])])
def test_sites_train_equal_data_once_and_end_with_the_runs_model(kind):
    with run_of_passes(2) as fleet:
        a, b = run_sites(fleet, SHARED[kind], SHARED[kind])
        assert a.seen
        assert b.seen
        assert sorted(a.seen + b.seen) == list(range(LENGTH))
        for site in (a, b):
            assert torch.equal(torch.stack(list(site.model)), published(fleet))


OWN = {
    "own files": lambda learner: shuffled(rows(learner.shard * LENGTH)),
    "own part": lambda x: shuffled(Subset(rows(0, NUM_SLOTS), range(x.shard, NUM_SLOTS, 2))),
    "sampler": lambda learner: through_sampler(learner, rows(learner.shard * LENGTH)),
}


@pytest.mark.parametrize("kind", ["own files", *for_release("sampler", "own part")])
def test_a_site_reads_all_of_its_own_data(kind):
    with run_of_passes(2) as fleet:
        a, b = run_sites(fleet, OWN[kind], OWN[kind])
    assert len(a.seen) == len(b.seen) == LENGTH
    assert sorted(a.seen + b.seen) == list(range(NUM_SLOTS))


@pytest.mark.parametrize("epochs", [0.5, *for_release(2)])
def test_epochs_count_the_passes_of_the_whole_fleet(epochs):
    with run_of_passes(2) as fleet:
        a, b = run_sites(fleet, SHARED["shuffled"], SHARED["shuffled"], epochs=epochs)
    counts = torch.bincount(torch.tensor(a.seen + b.seen), minlength=LENGTH)
    assert counts.sum() == epochs * LENGTH
    assert counts.max() - counts.min() == (epochs % 1 > 0)


def test_the_last_steps_of_a_pass_reach_every_fragment():
    with run_of_passes(1) as fleet:
        Site(fleet, "a").run(lambda _: shuffled(rows(0, 2 * BATCH_SIZE + 1)))
        assert merged(fleet) == set(range(2 * BATCH_SIZE + 1))


@pytest.mark.parametrize("quorum", [1, *for_release(2)])
def test_the_last_steps_of_a_token_budget_reach_every_fragment(quorum):
    with short_run(2, total_tokens=60, quorum=quorum) as fleet:
        loaders = [lambda _: shuffled(rows(0, NUM_SLOTS))] * 2
        sites = run_sites(fleet, *loaders, run=Site.run_in_step)
        seen = [sample for site in sites for sample in site.seen]
        assert merged(fleet) == set(seen)
    assert 60 <= len(seen) / BATCH_SIZE <= 80


@pytest.mark.parametrize(("quorum", "total"), [(1, 9), (2, 9), (2, 3)])
def test_the_last_steps_of_a_length_in_global_steps_reach_every_fragment(quorum, total):
    with short_run(2, total_global_steps=total, quorum=quorum) as fleet:
        sites = run_sites(fleet, *[lambda _: shuffled(rows(0, NUM_SLOTS))] * 2)
        assert merged(fleet) == {sample for site in sites for sample in site.seen}
        assert all(torch.equal(torch.stack(list(x.model)), published(fleet)) for x in sites)


def train_in_step(learner, model, optimizer, global_steps):
    """Takes a step for each global step, and waits for it. Returns the progress before each."""
    shares = []
    for global_step in global_steps:
        shares.append(learner.progress)
        optimizer.zero_grad()
        sum(weights[global_step] for weights in model).backward()
        optimizer.step()
        assert learner.wait_synced(30, global_step=global_step)
    return shares


@pytest.mark.parametrize("num_steps", [6, 5])
def test_a_loop_sees_every_global_step_and_may_end_within_the_last_sync(num_steps):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    with short_run(1, total_global_steps=6) as fleet:
        options = {"address": fleet.address, "learner_id": "a", "tokens_per_step": 1}
        with Learner(model, optimizer, **options) as learner:
            shares = train_in_step(learner, model, optimizer, range(1, num_steps + 1))
            assert learner.finished == (num_steps == 6)
        assert (learner.global_step, learner.finished) == (6, True)
        assert merged(fleet) == set(range(1, num_steps + 1))
    assert shares == [step / 6 for step in range(num_steps)]


def test_a_drained_site_delivers_all_its_steps_before_it_leaves():
    def drain_after_five(learner):
        def draining(batch):
            if learner.local_step == 5:
                learner._root.drain()
            return default_collate(batch)

        return DataLoader(rows(), BATCH_SIZE, collate_fn=draining)

    with run_of_passes(1) as fleet:
        site = Site(fleet, "a").run(drain_after_five)
        assert merged(fleet) == set(site.seen) == set(range(6 * BATCH_SIZE))


@pytest.mark.parametrize("length", [LENGTH + 40, *for_release(LENGTH)])
def test_a_restart_continues_the_data_even_if_it_has_grown(length):
    with run_of_passes(1) as fleet:
        first = Site(fleet, "a").run_until_killed(shuffled(rows()), num_rounds=10)
        # Rounds follow the clock, so only the model can say how many of these short steps it has.
        kept = merged(fleet)
        second = Site(fleet, "a").run(lambda _: shuffled(rows(0, length)))
        assert merged(fleet) == set(range(length))
    assert set() < kept <= set(first.seen)
    assert kept.isdisjoint(second.seen)
    assert len(set(second.seen)) == len(second.seen)


def test_a_loader_is_divided_whatever_automatic_says():
    with run_of_passes(1) as fleet:
        first = Site(fleet, "a", automatic="none").run(SHARED["shuffled"], epochs=0.5)
        second = Site(fleet, "b", automatic="none").run(SHARED["shuffled"])
    assert sorted(first.seen + second.seen) == list(range(LENGTH))
