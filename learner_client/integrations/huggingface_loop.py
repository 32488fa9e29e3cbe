"""Follows and moves the counters and the data of a Hugging Face ``Trainer`` while it trains.

The Trainer keeps its epoch and batch in local variables, which no callback can set. `TrainerLoop`
therefore counts both itself, and takes each new iterator that the Trainer fetches from for a new
epoch. A `Count` holds these counters with the step and the step limit.
"""

# ruff: noqa: ANN401 - Accelerate's loaders pose as the class that they wrap

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from accelerate.data_loader import DataLoaderDispatcher

from learner_client.core.trainer_count import Count
from learner_client.data.loaders import inspection
from learner_client.integrations.feed import Feed
from learner_client.integrations.unchanged import wrap_method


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
