"""What a script would use in place of the library. The oracle runs with these."""

import itertools

from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils import data

from tests.support.learner.generated.chains.recipes import FILE_STRIDE, LAG_STEPS, NUM_STEPS


class Library:
    """Has the library's classes by name, for a job that nothing interrupts."""

    def __init__(self, job):
        self.job = job

    def Learner(self, _model=None, _optimizer=None, *, scheduler=None, **_):  # noqa: N802
        return Learner(self.job, scheduler)

    def FleetBatchSampler(self, _learner, length, batch_size, *, seed, **_):  # noqa: N802
        return data.BatchSampler(self._endless(lambda _: range(length), seed), batch_size, False)

    def ShardedStream(self, source, _learner, **_):  # noqa: N802
        def epoch_of(number):
            source.set_epoch(number)  # It shuffles the files.
            return source

        return self._endless(epoch_of, next(iter(source))["number"] // FILE_STRIDE)

    def _endless(self, epoch_of, file):
        return Endless(epoch_of, sum(x // FILE_STRIDE == file for x in self.job.samples))


class Endless(data.IterableDataset):
    """Gives epoch after epoch, and begins behind those that an earlier stage has trained."""

    def __init__(self, epoch_of, num_trained):
        self.epoch_of, self.num_trained = epoch_of, num_trained

    def __iter__(self):
        epochs = map(self.epoch_of, itertools.count())
        return itertools.islice(itertools.chain.from_iterable(epochs), self.num_trained, None)


class Learner:
    def __init__(self, job, scheduler):
        self._job, self._scheduler = job, scheduler
        if scheduler is not None:
            register_optimizer_step_post_hook(self._follow)  # The job's hook has counted by then.

    def __enter__(self):
        if self._scheduler is not None:  # A loaded optimizer has brought a later rate.
            (self._scheduler.optimizer.param_groups[0]["lr"],) = self._scheduler.get_last_lr()
        self._follow()
        return self

    def __exit__(self, *_):
        pass

    def _follow(self, *_):
        while (
            self._scheduler and self._scheduler.last_epoch < self.progress * self._scheduler.T_max
        ):
            self._scheduler.step()

    @property
    def local_step(self):
        return self._job.num_steps

    @property
    def progress(self):
        return max(self.local_step - LAG_STEPS, 0) / NUM_STEPS

    @property
    def finished(self):
        return self._job.recipe.has_run_length and self.progress >= 1

    def batches(self, loader, start=0):
        return itertools.islice(self._epochs(loader), start, None)

    def _epochs(self, loader):
        sampler = getattr(loader, "sampler", None)
        for epoch in itertools.count(getattr(sampler, "epoch", 0)):
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch)
            for batch in loader:
                if self.finished:
                    return
                yield batch

    def adopt_published(self):
        pass

    def state_dict(self):
        return {}

    def load_state_dict(self, _state):
        pass
