"""Follows and moves the counters and the data of a Hugging Face ``Trainer`` while it trains.

The Trainer keeps its epoch and batch in local variables, which no callback can set. `TrainerLoop`
therefore counts both itself, and takes each new iterator that the Trainer fetches from for a new
epoch. A `Count` holds these counters with the step and the step limit.
"""

# ruff: noqa: ANN401 - Accelerate's loaders pose as the class that they wrap

import contextlib
import copy
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from accelerate.data_loader import BatchSamplerShard, DataLoaderDispatcher, IterableDatasetShard
from accelerate.utils import send_to_device
from torch.utils.data import BatchSampler

from learner_client.core.trainer_count import Count
from learner_client.data.loaders import inspection
from learner_client.data.loaders.inspection import with_sampler
from learner_client.integrations.feed import Feed
from learner_client.integrations.leasing import LeasedFeed
from learner_client.integrations.loading import FleetBatchSampler
from learner_client.integrations.unchanged import wrap_method


def find_sampler(loader: Any) -> FleetBatchSampler | None:
    """Returns the script's own sampler, whether or not Accelerate has prepared the loader."""
    batches = getattr(loader, "batch_sampler", None)
    if isinstance(batches, BatchSamplerShard):
        batches = batches.batch_sampler
    # A subclass with its own iteration may regroup the samples.
    is_ours = getattr(type(batches), "__iter__", None) is FleetBatchSampler.__iter__
    return batches if is_ours else None


def unwrap_loader(loader: Any) -> Any:
    """Returns a loader of all the data, in batches for one rank, from Accelerate's of one part.

    The leases deal the data to the ranks instead, so their number may differ and change.
    """
    if (inner := getattr(loader, "base_dataloader", None)) is None:
        return loader
    data = inner.dataset.dataset if type(inner.dataset) is IterableDatasetShard else inner.dataset
    batches = inner.sampler if inner.batch_sampler is None else inner.batch_sampler
    num_parts = 1
    if type(loader) is DataLoaderDispatcher and loader.split_batches:
        num_parts = loader.state.num_processes
    elif isinstance(batches, BatchSamplerShard):
        is_plain = type(batches.batch_sampler) is BatchSampler
        if is_plain or find_sampler(loader) or not batches.split_batches:
            num_parts = batches.num_processes if batches.split_batches else 1
            batches = batches.batch_sampler
    if num_parts > 1 and type(batches) is BatchSampler:
        batches = copy.copy(batches)
        batches.batch_size //= num_parts
    return with_sampler(inner, batches, dataset=data)


class TrainerLoop:
    """Stands between a Trainer and its loader, by way of `fetch`.

    Attributes:
        source: the script's loader, inside Accelerate's. None on a rank that is sent its batches.
        batches_per_fetch: batches of that loader in each of the Trainer's.
        feed: if it is set, the batches come from it, so that the learner records their position.
    """

    def __init__(self, trainer: Any, loader: Any) -> None:
        self._trainer = trainer
        self._loader = loader
        self.source = getattr(loader, "base_dataloader", loader)
        self.batches_per_fetch = 1
        if type(loader) is DataLoaderDispatcher:  # Rank 0 reads the batches of all ranks.
            self.source = None if trainer.args.process_index else self.source
            if not (loader.split_batches or getattr(loader, "submesh_tp", None)):
                self.batches_per_fetch = trainer.args.world_size
        self.feed: Feed | None = None
        self._trainer_iterator: object = None
        self._batches: Iterator[Any] = iter(())
        self._epoch = 0
        self._batch = 0
        self._is_resumed = False
        self._is_complete = False

    def read_count(self) -> Count:
        """Returns the Trainer's limit, and the counters that its checkpoint has given it."""
        trainer = self._trainer
        plan = Count(
            limit=trainer.state.max_steps,
            epoch_batches=inspection.length_of(self._loader),
            step_batches=trainer.args.gradient_accumulation_steps,
            totals={"tokens": int(trainer.state.num_input_tokens_seen)},
        )
        return plan.after(trainer.state.global_step)

    def move_to(self, count: Count) -> None:
        """Sets the Trainer's counters, including those by which it averages its logs."""
        trainer = self._trainer
        state = self._trainer.state
        self._epoch = count.epoch
        self._batch = count.batch
        self._is_resumed = count.step > 0
        self._is_complete = count.is_complete
        state.global_step = count.step
        state.num_input_tokens_seen = count.totals.get("tokens", 0)
        trainer._globalstep_last_logged = trainer._initial_global_step = count.step
        trainer._initial_num_input_tokens_seen = state.num_input_tokens_seen
        self._correct_epoch(count)

    def can_add_epochs(self, own: Count) -> bool:
        """Whether `add_epochs` works. It extends an epoch, so the Trainer must have one left."""
        trainer = self._trainer
        return own.epoch < trainer.state.num_train_epochs and hasattr(trainer, "_run_epoch")

    def add_epochs(self, num_epochs: int) -> contextlib.AbstractContextManager[None]:
        """Makes the Trainer run epochs that it has left out because of its checkpoint."""
        trainer = self._trainer
        extra = iter(range(num_epochs))  # Shared by all calls, so they are added only once.

        def run_epochs(run_epoch: Callable[..., None], **arguments: Any) -> None:
            run_epoch(**arguments)
            while not trainer.control.should_training_stop and next(extra, None) is not None:
                begin = trainer.callback_handler.on_epoch_begin
                trainer.control = begin(trainer.args, trainer.state, trainer.control)
                run_epoch(**arguments | {"resume_from_checkpoint": None})

        return wrap_method(trainer, "_run_epoch", run_epochs)

    def update_place(self, count: Count) -> Count:
        """Returns the count with the epoch, batch and tokens after the current step."""
        self._correct_epoch(count)
        ends_epoch = getattr(self._loader, "end_of_dataloader", self._batch == count.epoch_batches)
        return replace(
            count,
            epoch=self._epoch + ends_epoch,
            batch=0 if ends_epoch else self._batch,
            totals={"tokens": int(self._trainer.state.num_input_tokens_seen)},
        )

    def after_step(self) -> None:
        """Called once the inner step has ended."""

    def _correct_epoch(self, count: Count) -> None:
        """Corrects the Trainer's epoch, which it computes from the variables of its own loops."""
        if self._is_resumed:
            # If the loader has no length, the Trainer takes all its steps for one epoch.
            length = count.epoch_batches or count.limit * count.step_batches
            self._trainer.state.epoch = self._epoch + min(self._batch / length, 1)

    def fetch(self, get_batch_samples: Callable[..., Any], iterator: Any, *args: Any) -> Any:
        """Wraps the Trainer's method that takes the batches of one step.

        It gives no batches to a Trainer that had reached its limit before the restart.
        """
        if self._is_complete:
            return [], None
        if iterator is not self._trainer_iterator:
            self._begin_epoch(iterator)
        if self.feed is None or self.source is self._loader:
            batches, num_items = get_batch_samples(self._batches, *args)
        else:
            # Accelerate's loader must still process the batches. It calls `source.__iter__()` at
            # its first batch, and gets the feed's iterator instead.
            with wrap_method(self.source, "__iter__", lambda _: self._batches):
                batches, num_items = get_batch_samples(iterator, *args)
        self._batch += len(batches)
        if self.feed is not None:
            self.feed.on_trained(len(batches) * self.batches_per_fetch)
        return batches, num_items

    def _begin_epoch(self, iterator: Iterator[Any]) -> None:
        if self._trainer_iterator is not None:  # The first epoch keeps the counters of `move_to`.
            self._epoch += 1
            self._batch = 0
        self._trainer_iterator = iterator
        self._batches = iterator if self.feed is None else iter(self.feed)
        if self._is_resumed and hasattr(self._loader, "set_epoch"):
            self._loader.set_epoch(self._epoch)


class LeasedLoop(TrainerLoop):
    """Runs the Trainer's epochs over leased batches, of which it cannot plan the number.

    Args:
        trainer: as for `TrainerLoop`.
        loader: likewise.
        leased: gives the batches.
        on_epoch: called before an epoch's first step.
        on_stop: gets the Trainer if a drain or the run's end arrives between two steps.
    """

    def __init__(
        self,
        trainer: Any,
        loader: Any,
        leased: LeasedFeed,
        on_epoch: Callable[[], None],
        on_stop: Callable[[Any], None],
    ) -> None:
        super().__init__(trainer, loader)
        self._leased = leased
        self._on_epoch = on_epoch
        self._on_stop = on_stop
        self._plan = self.read_count()

    def run_epochs(self, run_epoch: Callable[..., None], **arguments: Any) -> None:
        """Wraps the Trainer's method that runs one epoch, and runs all that are left."""
        trainer = self._trainer
        leased = self._leased
        self._planned_batches = arguments["steps_in_epoch"]
        arguments |= {"train_dataloader": leased, "num_update_steps_per_epoch": sys.maxsize}
        first_step = trainer.state.global_step
        while not self._is_complete:
            if leased.begin_epoch():
                self._batch = 0
                self._on_epoch()
                self.after_step()
                run_epoch(**arguments | {"epoch": leased.epoch})
                arguments["resume_from_checkpoint"] = None
            if trainer.control.should_training_stop or leased.is_complete or leased.is_stopped:
                break
            begin = trainer.callback_handler.on_epoch_begin
            trainer.control = begin(trainer.args, trainer.state, trainer.control)
        has_trained = trainer.state.global_step > first_step
        if has_trained and leased.is_stopped and not trainer.control.should_training_stop:
            # No further step ends, at which the Trainer would evaluate and save by itself.
            self._on_stop(trainer)
            names = "model", "trial", "epoch", "ignore_keys_for_eval", "start_time"
            trainer._maybe_log_save_evaluate(trainer._tr_loss, None, *map(arguments.get, names))
        trainer.control.should_training_stop = True
        trainer.state.max_steps = self._plan.limit

    def fetch(self, get_batch_samples: Callable[..., Any], iterator: Any, *args: Any) -> Any:
        """See `TrainerLoop`. A short step is followed by the rest of its batches."""
        trainer = self._trainer
        num_batches, device = args
        # The Trainer steps whenever its own count of batches reaches either of these numbers.
        num_batches -= self._batch % num_batches
        if self._batch < self._planned_batches:
            num_batches = min(num_batches, self._planned_batches - self._batch)
        non_blocking = trainer.accelerator.non_blocking
        on_device = (send_to_device(x, device, non_blocking) for x in iterator)
        batches, num_items = get_batch_samples(on_device, num_batches, device)
        self._batch += len(batches)
        trainer.control.should_epoch_stop |= not batches
        if self._leased.sets_length:  # It must not stop while the fleet has samples left.
            trainer.state.max_steps = max(self._plan.limit, trainer.state.global_step + 2)
        return batches, num_items

    def update_place(self, count: Count) -> Count:
        """Returns the count with the tokens after the current step. The feed adds its place."""
        return replace(count, totals={"tokens": int(self._trainer.state.num_input_tokens_seen)})

    def after_step(self) -> None:
        """Gives the Trainer the fleet's epoch, and ends that if it is over."""
        leased = self._leased
        state = self._trainer.state
        epoch: float = leased.epoch
        num_batches: float = leased.num_batches
        if leased.sets_length and self._plan.epoch_steps:
            epoch, num_steps = divmod(leased.position, self._plan.epoch_steps)
            num_batches = num_steps * self._plan.step_batches
        state.epoch = epoch + min(num_batches / self._planned_batches, 1)
        self._trainer.control.should_epoch_stop |= leased.is_epoch_over
