"""Reads and moves the counters and the data of Lightning's fit loop, which has no public way.

Lightning starts a loader as soon as it has set it up, which would draw a shuffle and fetch batches
before the learner has moved the loader to its recorded position. During the set-up, empty stand-ins
therefore replace the loaders, and the real ones start with their epoch.
"""

# ruff: noqa: ANN401 - the loops are private, and come from either of Lightning's two packages

import contextlib
import math
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Final

from learner_client.core.trainer_count import Count
from learner_client.data.cursor import epoch_of, set_epoch
from learner_client.data.loaders import inspection
from learner_client.integrations.feed import Feed
from learner_client.integrations.leasing import LeasedFeed, Limits
from learner_client.integrations.unchanged import wrap_method
from learner_client.private_names import Warn, has_names

_NAMES: Final = (
    "CombinedLoader._flattened",
    "fit_loop._combined_loader",
    "fit_loop._combined_loader_states_to_load",
    "fit_loop._data_fetcher",
    "fit_loop._load_combined_loader_states",
    "fit_loop._restarting",
    "fit_loop.epoch_progress.increment_by",
    "fit_loop.reset_restart_stage",
    "fit_loop.setup_data",
    "fit_loop.epoch_loop._batches_that_stepped",
    "fit_loop.epoch_loop._num_ready_batches_reached",
    "fit_loop.epoch_loop._should_check_val_epoch",
    "fit_loop.epoch_loop._should_check_val_fx",
    "fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step",
    "fit_loop.epoch_loop.batch_progress.current.increment_by",
    "fit_loop.epoch_loop.manual_optimization.optim_step_progress",
    "fit_loop.epoch_loop.on_run_start",
    "fit_loop.epoch_loop.reset_restart_stage",
    "fit_loop.epoch_loop.val_loop.reset_restart_stage",
)
"""What `FitLoop` needs beyond Lightning's public interface."""


class FitLoop:
    """The fit loop of one trainer.

    Args:
        trainer: the trainer.
        combine: the ``CombinedLoader`` of its package.
        warn: raises a warning in the run.
        can_lease: whether the leases position a loader, in place of its saved state.

    Attributes:
        is_movable: whether this release of Lightning has all of `_NAMES`. If not, only
            `read_count`, `num_steps` and `drop_loader` work.
        has_restored_loader: whether Lightning's checkpoint has given a loader its state.
    """

    def __init__(
        self,
        trainer: Any,
        combine: Callable[[Any], object],
        warn: Warn,
        can_lease: Callable[[object], bool],
    ) -> None:
        self._can_lease = can_lease
        owners = SimpleNamespace(fit_loop=trainer.fit_loop, CombinedLoader=combine([range(1)]))
        without = "a restarted trainer continues its steps and data only from its own checkpoint"
        self.is_movable = has_names(owners, _NAMES, "lightning", without=without, warn=warn)
        self._trainer = trainer
        self._fit_loop = trainer.fit_loop
        self._epoch_loop = trainer.fit_loop.epoch_loop
        self._first_batch = 0
        self.has_restored_loader = False

    @contextlib.contextmanager
    def take_control(self, on_loader: Callable[[], None]) -> Iterator[None]:
        """Keeps a new loader from starting before its epoch, and calls ``on_loader`` for it."""

        def setup_data(original: Callable[[], None]) -> None:
            before = self._fit_loop._combined_loader
            with contextlib.ExitStack() as stack:
                # Lightning calls this method between building the loader and starting it.
                hold = wrap_method(
                    self._fit_loop, "_load_combined_loader_states", self._hide_batches, stack
                )
                stack.enter_context(hold)
                original()
            if self._fit_loop._combined_loader is not before:
                self._fit_loop._data_fetcher.iterator = None  # It ran over the stand-ins.
                on_loader()

        with (
            wrap_method(self._fit_loop, "setup_data", setup_data),
            wrap_method(self._epoch_loop, "on_run_start", self._start_epoch),
        ):
            yield

    def _hide_batches(self, load_states: Callable[[], None], stack: contextlib.ExitStack) -> None:
        """Lets Lightning load the loaders' states, and then hides them until ``stack`` closes."""
        if self.is_leased:
            self._fit_loop._combined_loader_states_to_load = []
        self.has_restored_loader = bool(self._fit_loop._combined_loader_states_to_load)
        load_states()
        combined = self._fit_loop._combined_loader
        stand_ins = [_EmptyLoader(loader) for loader in combined.flattened]
        stack.enter_context(inspection.swap_attributes(combined, _flattened=stand_ins))

    def _start_epoch(self, start: Callable[[Any], None], fetcher: Any) -> None:
        """Starts an epoch at the batch from `move_to`, and starts a loader that was held back."""
        progress = self._epoch_loop.batch_progress.current
        progress.increment_by(self._first_batch)
        self._first_batch = 0
        start(fetcher)
        if fetcher.iterator is None:
            iter(fetcher)
            fetcher.fetched += progress.ready  # The fetcher finds the epoch's end by this count.

    # -- data ------------------------------------------------------------------------------

    @property
    def is_leased(self) -> bool:
        """Whether the leases choose the batches. A trainer that overfits a few keeps those."""
        parts = self._fit_loop._combined_loader.flattened
        return all(map(self._can_lease, parts)) and not self._trainer.overfit_batches

    @property
    def loader(self) -> Any:
        """The training data as one iterable; None if it keeps its position by itself."""
        parts = self._fit_loop._combined_loader.flattened
        is_positioned = self.has_restored_loader or any(map(inspection.follows_local_step, parts))
        if is_positioned and not self.is_leased:
            return None
        is_single = parts[0] is self._trainer.train_dataloader
        return parts[0] if is_single else SeveralLoaders(self._fit_loop)

    def drop_loader(self) -> None:
        """Makes Lightning ask the script for its loader again."""
        self._fit_loop._combined_loader = None

    def reload(self) -> None:
        """Replaces the loader by that of the current epoch, or of the last one that reloads."""
        epoch = self._trainer.current_epoch
        self._move_to_epoch(epoch - epoch % self._trainer.reload_dataloaders_every_n_epochs)
        self.drop_loader()
        self._fit_loop.setup_data()
        self._move_to_epoch(epoch)

    def read_from(self, feed: Feed) -> None:
        """Makes the loop fetch from a feed. Others still see the loader, as for a validation."""
        plain = self._fit_loop._combined_loader
        combined = type(plain)(feed)
        combined.limits = self._trainer.num_training_batches
        combined.reset = plain.reset  # Lightning's teardown calls it to end persistent workers.
        # `iter` returns the CombinedLoader itself, which has no length before that call.
        self._fit_loop._data_fetcher.setup(iter(combined))
        self._fit_loop._data_fetcher.iterator = None  # Makes `_start_epoch` start it.

    @contextlib.contextmanager
    def lease_from(self, feed: LeasedFeed, on_epoch: Callable[[], None]) -> Iterator[None]:
        """Lets a feed end the epochs, and calls ``on_epoch`` before the first batch of each."""
        epoch_loop = self._epoch_loop
        with (
            inspection.swap_attributes(epoch_loop, max_steps=epoch_loop.max_steps),
            wrap_method(epoch_loop, "on_run_start", self._start_leased, feed, on_epoch),
            wrap_method(epoch_loop, "_should_check_val_fx", self._should_validate),
            wrap_method(
                epoch_loop, "_num_ready_batches_reached", lambda _: self._trainer.is_last_batch
            ),
        ):
            self._lift_limit(feed)
            yield

    def _start_leased(
        self, _: object, feed: LeasedFeed, on_epoch: Callable[[], None], fetcher: Any
    ) -> None:
        """Begins the next epoch that has a batch for this site, or ends the fit loop."""
        while not feed.begin_epoch():
            if feed.is_complete or feed.is_stopped:
                raise StopIteration
            self._move_to_epoch(feed.epoch)
            self._fit_loop.on_advance_start()
        on_epoch()
        if (current := self._fit_loop._data_fetcher) is not fetcher:  # A loader was reloaded.
            self._fit_loop._data_fetcher = fetcher
            current.teardown()

        def number_batches() -> Iterator[Any]:
            for batch in feed:
                fetcher.length = fetcher.fetched + 1 if feed.is_last_batch else sys.maxsize
                self._lift_limit(feed)
                yield batch, fetcher.fetched, 0

        self._epoch_loop.batch_progress.current.reset()
        self._epoch_loop.batch_progress.current.increment_by(feed.num_batches)
        fetcher.fetched = feed.num_batches
        fetcher.done = False
        fetcher.iterator = number_batches()

    def _lift_limit(self, feed: LeasedFeed) -> None:
        """Keeps ``max_steps`` from stopping the loop while the fleet has samples left."""
        trainer = self._trainer
        if feed.sets_length and trainer.max_steps >= 0:
            after_step = trainer.global_step + len(trainer.optimizers)
            self._epoch_loop.max_steps = max(trainer.max_steps, after_step + 1)

    def set_epoch_over(self, *, is_over: bool) -> None:
        """Says whether the batch that was just trained has ended the epoch."""
        self._epoch_loop.batch_progress.is_last_batch = is_over
        self._fit_loop._data_fetcher.done = is_over

    def _should_validate(self, is_due: Callable[[Any], bool], fetcher: Any) -> bool:
        """Also validates after an epoch of which this site has trained only a part."""
        trainer = self._trainer
        num_batches = self._epoch_loop.batch_progress.current.ready
        is_part = trainer.is_last_batch and num_batches != trainer.num_training_batches < math.inf
        by_epochs = trainer.check_val_every_n_epoch and self._epoch_loop._should_check_val_epoch()
        return bool(is_due(fetcher) or (is_part and by_epochs))

    def set_sampler_epoch(self, epoch: int) -> None:
        """Calls ``set_epoch`` on the samplers but not on the data set, as Lightning does."""
        for loader in self._fit_loop._combined_loader.flattened:
            for owner in (loader, getattr(loader, "batch_sampler", None)):
                if set_epoch := getattr(getattr(owner, "sampler", None), "set_epoch", None):
                    set_epoch(epoch)

    # -- counters --------------------------------------------------------------------------

    @property
    def num_steps(self) -> int:
        """The inner steps so far. Lightning counts the steps of each optimizer."""
        return int(self._trainer.global_step) // max(len(self._trainer.optimizers), 1)

    def read_limits(self) -> Limits:
        """Returns the trainer's limits, in inner steps and in epochs."""
        trainer = self._trainer
        steps = max(trainer.max_steps, 0) // max(len(trainer.optimizers), 1)
        return Limits(steps, max(trainer.max_epochs or 0, 0), follows_batch=not steps)

    def read_count(self) -> Count:
        """Returns the loop's limit and counters before its first batch."""
        trainer = self._trainer
        limit = trainer.estimated_stepping_batches
        length = trainer.num_training_batches
        return Count(
            step=self.num_steps,
            epoch=trainer.current_epoch,
            limit=int(limit) if 0 < limit < math.inf else 0,
            epoch_batches=int(length) if length < math.inf else 0,
            step_batches=trainer.accumulate_grad_batches,
        )

    def update_place(self, count: Count) -> Count:
        """Returns the count with the loop's epoch, batch and totals after the current batch."""
        progress = self._epoch_loop.batch_progress
        ends_epoch = self._epoch_loop._num_ready_batches_reached()
        totals = {
            # Lightning counts each optimizer's steps. `count.step` still lacks the current step.
            "further_optimizer_steps": self._trainer.global_step - count.step - 1,
            "batches": progress.total.ready,
        }
        dataset = getattr(self._trainer.train_dataloader, "dataset", None)
        if hasattr(dataset, "set_epoch") and (epoch := epoch_of(dataset)):
            totals["dataset_epoch"] = epoch
        return replace(
            count,
            epoch=self._trainer.current_epoch + ends_epoch,
            batch=0 if ends_epoch else progress.current.ready,
            totals=totals,
        )

    def restore_dataset_epoch(self, count: Count) -> None:
        """Gives the data set the epoch that the script had set, on which its order may depend."""
        if epoch := count.totals.get("dataset_epoch"):
            set_epoch(getattr(self._trainer.train_dataloader, "dataset", None), epoch)

    def _move_to_epoch(self, epoch: int) -> None:
        """Sets ``current_epoch``."""
        self._fit_loop.epoch_progress.reset()
        self._fit_loop.epoch_progress.increment_by(epoch)

    def move_to(self, count: Count) -> None:
        """Sets all counters, in place of those that a checkpoint may have given."""
        self._fit_loop._restarting = False
        self._epoch_loop.restarting = False
        for loop in (self._fit_loop, self._epoch_loop, self._epoch_loop.val_loop):
            loop.reset_restart_stage()
        self._move_to_epoch(count.epoch)
        self._first_batch = count.batch
        self._epoch_loop._batches_that_stepped = count.step
        steps = self._epoch_loop.manual_optimization.optim_step_progress
        if self._trainer.lightning_module.automatic_optimization:
            steps = self._epoch_loop.automatic_optimization.optim_progress.optimizer.step
        steps.reset()
        steps.total.increment_by(count.step + count.totals.get("further_optimizer_steps", 0))
        batches = self._epoch_loop.batch_progress
        batches.reset()
        batches.total.increment_by(count.totals.get("batches", count.step * count.step_batches))
        for callback in self._trainer.checkpoint_callbacks:  # They would save this step again.
            callback._last_global_step_saved = self._trainer.global_step


class _EmptyLoader:
    """Has a loader's length, but no batches."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        return iter(())


class SeveralLoaders:
    """The batches of several loaders, as Lightning combines them.

    Stored data positions contain the name of this class, so it must stay.
    """

    def __init__(self, fit_loop: Any) -> None:
        self._combined = fit_loop._combined_loader

    def __len__(self) -> int:
        return len(self._combined)

    def __iter__(self) -> Iterator[Any]:
        return (batch for batch, *_ in self._combined)
