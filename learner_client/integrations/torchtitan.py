"""Runs torchtitan as a learner, with an unchanged config. Needs the extra `torchtitan`.

::

    torchrun -m learner_client.integrations.torchtitan --module llama3 --config llama3_8b

It takes the arguments of ``torchtitan.train``.

The job's ranks form an island, which reads one data shard. When the island joins, the published
copy replaces its weights. The run records the island's step, which is usually past torchtitan's
last checkpoint. After a restart, the trainer continues at that step, and skips the data in between.
"""

# ruff: noqa: ANN401 - the overrides pass on whatever torchtitan gives them

import contextlib
import functools
import importlib
import itertools
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import torchtitan.config.manager
import torchtitan.train
from datasets import Dataset, distributed
from torch.distributed.checkpoint.api import CheckpointException
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.tools.logging import logger
from torchtitan.trainer import Trainer

from learner_client.core.trainer_count import Count
from learner_client.data.loaders.inspection import swap_attributes
from learner_client.integrations.callback import LearnerCallback
from learner_client.integrations.schedule import can_follow, span_of
from learner_client.integrations.splitting import share_of
from learner_client.integrations.unchanged import own_folder, patch_method, splits_data

_MODEL: Final = "model"
_LOADER: Final = "dataloader"
_SCHEDULER: Final = "lr_scheduler"
_ROUTING_BIAS: Final = ".expert_bias_E"
"""Balances the experts. It is learned without gradients, and would differ between islands."""


def as_learner(config: Any) -> Any:
    """Changes a parsed config so that it builds a learner, with folders of its own.

    torchtitan keeps the trainer class to build in ``_owner`` of the config's class. The change
    therefore applies to every config of that class in this process.
    """
    owner = type(config)._owner
    if not issubclass(owner, FleetTrainer):
        # A config may belong to a subclass of the trainer, whose overrides must stay.
        type(config)._owner = type(owner.__name__, (FleetTrainer, owner), {})
    config.dump_folder = own_folder(config.dump_folder)
    # A relative checkpoint folder lies within `dump_folder`, and has moved with it.
    if os.path.isabs(folder := config.checkpoint.folder) or "://" in folder:
        config.checkpoint.folder = own_folder(folder)
    return config


class FleetTrainer(Trainer):
    """Makes each step of a torchtitan trainer an inner step of an island."""

    # This class is mixed into a script's own trainer, so its attribute avoids everyday names.
    _island: _TitanCallback

    def train(self) -> None:
        """Trains until the run is complete or the island is drained."""
        with _TitanCallback(self) as self._island:
            # The stock method begins by loading a checkpoint, which must precede the join.
            load = self.checkpointer.load
            self.checkpointer.load = functools.partial(self._island.begin, load)
            super().train()
            self.checkpointer.maybe_wait_for_saving()
        if (checkpoint := self.config.checkpoint).enable:
            # This saves nothing. It adds NOT_FINAL.txt unless the folder has the run's final model.
            self._island.saved_to(os.path.join(self.config.dump_folder, checkpoint.folder))

    def should_continue_training(self) -> bool:
        """Whether the island is to take another step."""
        return not self._island.is_over and super().should_continue_training()

    def batch_generator(self, data_iterable: Iterable[Any]) -> Iterator[Any]:
        """Counts the tokens of each batch."""
        for inputs, labels in super().batch_generator(data_iterable):
            self._island.num_tokens += int((labels != IGNORE_INDEX).sum())
            yield inputs, labels

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        """Takes torchtitan's step, and then ends the inner step."""
        super().train_step(data_iterator)
        self._island.after_step()


class _TitanCallback(LearnerCallback):
    """One trainer's part in the run, from its checkpoint to its last step."""

    def __init__(self, trainer: Trainer) -> None:
        super().__init__(split_data=splits_data())
        self._trainer = trainer
        dims = trainer.parallel_dims
        mesh = dims.get_mesh("batch") if dims.dp_enabled else None
        self._data_parallel = (0, 1) if mesh is None else (mesh.get_local_rank(), mesh.size())
        self._loss: float | None = None
        self.num_tokens = 0
        self.is_over = False

    def begin(self, load: Callable[..., bool], step: int = -1) -> bool:
        """Loads torchtitan's checkpoint, joins, and continues the data and the schedule.

        The weights are loaded before the join, so that they can seed a new run and never replace
        those of a running one. The loader's state waits for the join, which assigns the shard.
        """
        trainer = self._trainer
        is_loaded = self._load_model_and_optimizer(functools.partial(load, step=step))
        buffers = (name for part in trainer.model_parts for name, _ in part.named_buffers())
        has_bias = any(name.endswith(_ROUTING_BIAS) for name in buffers)
        self.tokenizer = trainer.tokenizer
        # Without `is_resumed`, the join may replace torchtitan's optimizer state by that of a peer
        # or of the learner's own checkpoint, which is usually newer.
        self.join(
            trainer.model_parts,
            list(trainer.optimizers),
            data_parallel=self._data_parallel,
            merged_buffers=f"*{_ROUTING_BIAS}" if has_bias else None,
        )
        learner = self.learner
        # If the run has an end, that replaces `training.steps`. A limit of 0 means none.
        length = trainer.config.training.steps
        own = Count(step=trainer.step, limit=0 if learner.settings.has_end else length)
        count = self._continue_count(own, feed=None, counts_epochs=False, lengths=[length])
        self.is_over = learner.finished or count.is_complete
        if not self.is_over:
            with learner.paused():  # Skipping data may take longer than the step timeout.
                self._continue_data(functools.partial(load, step=step), count.step)
        trainer.step = count.step
        self._follow_run()
        trainer.metrics_processor.log = functools.partial(self._log, trainer.metrics_processor.log)
        return is_loaded

    def after_step(self) -> None:
        """Ends an inner step. After the last, torchtitan saves the published weights."""
        trainer = self._trainer
        training = self._trainer.config.training
        num_tokens = self.num_tokens
        loss = self._loss
        self.num_tokens = 0
        self._loss = None
        self.is_over = self.end_step(num_tokens, loss, is_last=trainer.step >= training.steps)
        if self.is_over and self.learner.finished:
            training.steps = trainer.step  # torchtitan then saves as after its last step.
        elif self.is_over:
            # The island is drained and will resume. Force a regular checkpoint at this step,
            # because torchtitan's final one may hold only the model.
            trainer.checkpointer.interval = 1

    def _load_model_and_optimizer(self, load: Callable[[], bool]) -> bool:
        try:
            return self._load_only(load, lambda name: name not in (_LOADER, _SCHEDULER))
        except CheckpointException:
            if not self._trainer.config.checkpoint.last_save_model_only:
                raise
        # A run that was complete has been extended, or this island restarts after its last save.
        logger.warning("The checkpoint is not complete, so only its model is loaded.")
        return self._load_only(load, lambda name: name == _MODEL)

    def _continue_data(self, load: Callable[[], bool], step: int) -> None:
        """Builds the loader of this island's share, and moves it past the data it has trained.

        ``step`` is where training continues, while ``trainer.step`` is still the checkpoint's.
        """
        trainer = self._trainer
        accumulated = trainer.gradient_accumulation_steps
        batches_per_step = accumulated * trainer.num_pipeline_parallel_microbatches
        self._replace_loader(batches_per_step)
        loaded_step = 0
        is_usable = 0 < trainer.step <= step  # A restored run may be behind the checkpoint.
        if is_usable and _LOADER not in trainer.config.checkpoint.exclude_from_loading:
            try:
                self._load_only(load, lambda name: name == _LOADER)
                loaded_step = trainer.step
            except CheckpointException, AssertionError:
                logger.warning(
                    "The checkpoint's data position belongs to another data shard or number "
                    "of ranks, so it is not used."
                )
                self._replace_loader(batches_per_step)
        if (num_steps := step - loaded_step) > 0:
            logger.info(f"Skipping the data of {num_steps} steps that no checkpoint covers")
            batches = iter(trainer.dataloader)
            for _ in itertools.islice(batches, num_steps * batches_per_step):
                pass
            trainer.dataloader = batches  # The checkpointer keeps the loader itself.

    def _replace_loader(self, batches_per_step: int) -> None:
        """Builds a new loader for this rank's share, and lets the checkpointer save that one."""
        trainer = self._trainer
        config = self._trainer.config
        share, num_shares = self.learner.rank_shard if self.split_data else self._data_parallel
        batch_size = config.training.local_batch_size // trainer.num_pipeline_parallel_microbatches
        interval = config.checkpoint.interval * batches_per_step
        _, num_data_ranks = self._data_parallel
        with _split_in_two_levels(share, num_shares, num_shards=num_shares // num_data_ranks):
            trainer.dataloader = config.dataloader.build(
                dp_world_size=num_shares,
                dp_rank=share,
                tokenizer=trainer.tokenizer,
                seq_len=config.training.seq_len,
                local_batch_size=batch_size,
                snapshot_every_n_steps=interval if config.checkpoint.enable else None,
            )
        if config.checkpoint.enable:
            trainer.checkpointer.states[_LOADER] = trainer.dataloader

    def _load_only(self, load: Callable[[], bool], is_wanted: Callable[[str], bool]) -> bool:
        """Loads only some of the checkpointer's states."""
        checkpointer = self._trainer.checkpointer
        if not checkpointer.enable:
            return load()
        states = {name: x for name, x in checkpointer.states.items() if is_wanted(name)}
        excluded = list(filter(is_wanted, checkpointer.exclude_from_loading))
        with swap_attributes(checkpointer, states=states, exclude_from_loading=excluded):
            return load()

    def _follow_run(self) -> None:
        """Fits the schedule to the run, whose end replaces ``training.steps`` if it has one."""
        training = self._trainer.config.training
        for scheduler in filter(can_follow, self._trainer.lr_schedulers):
            self._drive_and_warn(scheduler, span_of(scheduler, training.steps))
        if self.learner.settings.has_end:
            tokens = self.learner.settings.total_tokens
            length = f"{tokens:,} tokens" if tokens else f"about {self.run_steps:.0f} steps"
            logger.info(
                f"The run ends after {length}, which replaces training.steps = {training.steps}"
            )
            if not tokens and self.run_steps < training.steps:
                self._warn_of_short_run(self.run_steps, training.steps)
            training.steps = sys.maxsize  # Only `is_over` ends the loop now.

    def _log(
        self, log: Callable[..., None], step: int, loss: float, *args: Any, **kwargs: Any
    ) -> None:
        """Keeps torchtitan's reduced loss for the next report, and adds the fleet's figures."""
        if getattr(self._trainer, "pp_has_last_stage", True):  # Other stages have no real loss.
            self._loss = loss
        kwargs["extra_metrics"] = (kwargs.get("extra_metrics") or {}) | self.figures.read()
        log(step, loss, *args, **kwargs)


@contextlib.contextmanager
def _split_in_two_levels(share: int, num_shares: int, num_shards: int) -> Iterator[None]:
    """Makes ``split_dataset_by_node`` split among the islands first, and then among their ranks.

    By itself it cuts contiguous blocks, and switches between files and samples according to the
    number of ranks. Islands of different sizes would then train on the same data.
    """
    original = distributed.split_dataset_by_node
    own_rank, shard = divmod(share, num_shards)

    def split(dataset: Any, rank: int, world_size: int) -> Any:
        # With fewer files than islands, the original takes every n-th sample, which never overlaps.
        is_divisible = isinstance(dataset, Dataset) or dataset.num_shards >= num_shards
        if is_divisible and (rank, world_size) == (share, num_shares):
            return original(
                share_of(dataset, shard, num_shards), own_rank, num_shares // num_shards
            )
        return original(dataset, rank, world_size)

    # Modules that have imported the function by name each hold a reference of their own.
    with contextlib.ExitStack() as stack:
        for module in list(sys.modules.values()):
            if getattr(module, "__dict__", {}).get("split_dataset_by_node") is original:
                stack.enter_context(swap_attributes(module, split_dataset_by_node=split))
        yield


def main() -> None:
    """Runs ``torchtitan.train`` with the command line's config, as a learner."""

    @patch_method(torchtitan.config.manager.ConfigManager, "parse_args")
    def _(parse_args: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return as_learner(parse_args(*args, **kwargs))

    torchtitan.train.main()


if __name__ == "__main__":
    # The launcher's option imports this module by name. A second `FleetTrainer` would join twice.
    importlib.import_module("learner_client.integrations.torchtitan").main()
