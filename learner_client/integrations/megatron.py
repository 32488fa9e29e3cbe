"""Makes a training loop of Megatron-Core an island. It needs the ``megatron`` extra."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from megatron.core.optimizer import MegatronOptimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from torch import nn

from decoupled_diloco.errors import Reason, UsageError
from learner_client.integrations.callback import LearnerCallback
from learner_client.integrations.megatron_placement import MegatronPlacement
from learner_client.integrations.schedule import Span, stretched
from learner_client.model.parts import parts_of

_ROUTING_BIAS: Final = "*.router.expert_bias"
"""Balances the load of the experts. Training changes it, although it is a buffer."""


class MegatronCallback(LearnerCallback):
    """Joins a run with a model and an optimizer of Megatron-Core, in any of their parallelisms.

    ::

        with MegatronCallback() as diloco:
            diloco.begin(model, optimizer, scheduler, increment=global_batch_size)
            while True:
                ...  # forward, backward and optimizer.step()
                if diloco.end_step(num_tokens, loss):
                    break

    All ranks make the same calls. The arguments are those of ``LearnerCallback``, except
    ``split_data``. Call ``end_step`` after the steps of the optimizer and the scheduler, with the
    tokens of this data-parallel rank's batch. Only the last pipeline stage needs to give a loss.
    """

    def begin(
        self,
        model: nn.Module | Sequence[nn.Module],
        optimizer: MegatronOptimizer,
        scheduler: OptimizerParamScheduler | None = None,
        *,
        increment: int | None = None,
        is_resumed: bool = False,
    ) -> None:
        """Joins the run. Call it after Megatron has loaded its checkpoint, before the first step.

        Args:
            model: this rank's chunks, each in Megatron's ``DistributedDataParallel``.
            optimizer: the result of ``get_megatron_optimizer``.
            scheduler: it then follows the fleet's progress, whether or not the loop steps it.
            increment: what one step adds to the scheduler. In Megatron-LM, the global batch size.
            is_resumed: whether to keep the optimizer state that the script has loaded, even if a
                peer or the island's own checkpoint has a newer one. See `join` for a restored run.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` before joining, naming what cannot be served.
            DilocoError: as creating and entering an ``Island``.
        """
        if self.split_data:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "split_data does not know Megatron's loaders; choose the data by "
                "learner.rank_shard or learner.seed()",
            )
        if scheduler is not None and (increment is None or increment < 1):
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"increment is {increment}; give what the loop passes to scheduler.step, such as "
                "the global batch size",
            )
        chunks = parts_of(model)
        placement = MegatronPlacement(chunks, optimizer)
        has_bias = getattr(chunks[0].config, "moe_router_enable_expert_bias", False)
        self.join(
            chunks,
            placement.optimizers,
            is_resumed=is_resumed,
            data_parallel=placement.data_parallel,
            placement=placement,
            embedding_names=placement.embedding_names,
            merged_buffers=_ROUTING_BIAS if has_bias else None,
        )
        if scheduler is not None and increment is not None:
            self.follow_progress(partial(self._move_scheduler, scheduler, increment))

    def _move_scheduler(
        self, scheduler: OptimizerParamScheduler, increment: int, fleet_steps: float
    ) -> None:
        """Sets the scheduler to the run's progress, converted from steps to Megatron's unit."""
        cooldown = scheduler.wsd_decay_steps if scheduler.lr_decay_style == "WSD" else 0
        phases = Span(scheduler.lr_decay_steps, scheduler.lr_warmup_steps, cooldown)
        # With 0, the schedule keeps its own length instead of ending with the run.
        run_length = self.run_steps * increment if self.stretch_schedule else 0
        scheduler.num_steps = int(stretched(fleet_steps * increment, phases, run_length))
        scheduler.step(0)  # Applies the rates of `num_steps` without advancing it.
