"""What the ranks of test_megatron.py run. As a script, it runs the example and records it."""

import json
import os
import sys
import warnings
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

sys.path.append(str(Path(__file__).parents[2]))  # last, so that an installed wheel goes first

import tests.trainers.megatron_on_cpu  # noqa: F401

# isort: split
import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.tensor_parallel import param_is_not_tensor_parallel_duplicate
from megatron.core.transformer.module import param_is_not_shared
from safetensors.torch import load_file, save_file

from decoupled_diloco.errors import UsageError
from examples import megatron_gpt as gpt
from learner_client import Island, OptimizerState, RunSettings
from learner_client.integrations.megatron import MegatronCallback, MegatronPlacement
from tests.trainers.launched import EXAMPLES

TEXT = torch.tensor(list((EXAMPLES.parent / "LICENSE").read_bytes()))
LOCAL = {"mode": "local", "settings": RunSettings(num_fragments=3, overlap=1, sync_interval=3)}


def forget_groups() -> None:
    """Replaced by the job."""


def batches(seed: int) -> torch.Tensor:
    return gpt.draw(TEXT, torch.Generator().manual_seed(seed))


def shared(loss: torch.Tensor | None) -> float:
    """Gives every rank the last stage's loss."""
    dist.all_reduce(found := torch.tensor(float(loss or 0.0)), dist.ReduceOp.MAX)
    return found.item()


def loss_of(model) -> float:
    with torch.no_grad():
        return shared(gpt.run_batches(model, batches(0), forward_only=True))


def build(case: dict, *, seed: int = 0, is_sharded: bool = True) -> SimpleNamespace:
    """Large initial weights make the loss depend on the place of every block."""
    warnings.filterwarnings("ignore", module="megatron")
    warnings.filterwarnings("ignore", "`torch.distributed.* is deprecated")  # in Megatron's calls
    sizes = case.get("sizes", {}) if is_sharded else {}
    ddp, settings = (case.get(key, {}) if is_sharded else {} for key in ("ddp", "optimizer"))
    forget_groups()
    with mock.patch.object(dist, "destroy_process_group"):  # Megatron's groups are reused.
        parallel_state.destroy_model_parallel()
    parallel_state.initialize_model_parallel(**sizes, **case.get("groups", {}) if sizes else {})
    torch.manual_seed(seed)
    dtype = getattr(torch, case.get("dtype", "float32"))
    config = gpt.configure(dtype, init_method_std=0.3, **sizes, **case.get("model", {}))
    chunks = gpt.build_chunks(config, is_tied=case.get("is_tied", True))
    model = [gpt.wrap(chunk, **ddp) for chunk in chunks]
    same = {k: x for k, x in ddp.items() if k in OptimizerConfig.__dataclass_fields__}
    settings = OptimizerConfig(lr=0.01, min_lr=0.0, bf16=config.bf16, **same, **settings)
    optimizer = get_megatron_optimizer(settings, model)
    return SimpleNamespace(chunks=chunks, model=model, optimizer=optimizer)


def step(now: SimpleNamespace, seed: int) -> float:
    return shared(gpt.train_step(now.model, now.optimizer, batches(seed)))


# -- every parallelism -----------------------------------------------------------------------------


def train_in_a_fleet(case: dict, address: str) -> dict:
    """Trains to the run's end. The last step has a rate of zero, and so must change nothing."""
    now = build(case)
    with MegatronCallback(address=address, learner_id="a", check_updates="strict") as diloco:
        diloco.begin(now.model, now.optimizer)
        before, is_over = loss_of(now.model), False
        while not is_over:
            is_over = diloco.end_step(256, step(now, diloco.learner.seed()))
    after = loss_of(now.model)
    for group in now.optimizer.param_groups:
        group["lr"] = 0.0
    step(now, 0)
    _, count = diloco.learner.data_parallel
    return {"before": before, "after": after, "later": loss_of(now.model), "batches": count}


def loss_of_export(case: dict, path: str) -> float:
    now = build(case, seed=1, is_sharded=False)
    now.chunks[0].load_state_dict(load_file(path), strict=True)
    return loss_of(now.model)


def continue_from(case: dict, folder: str, num_steps: int, is_sharded: bool) -> float:
    """Restores a checkpoint if there is one, and writes one. Returns the loss two steps later."""
    now = build(case, seed=num_steps, is_sharded=is_sharded)
    with MegatronCallback(learner_id="a", checkpoints=folder, **LOCAL) as diloco:
        diloco.begin(now.model, now.optimizer)
        for seed in range(num_steps):
            diloco.end_step(256, step(now, seed))
    step(now, 0), step(now, 0)
    return loss_of(now.model)


def follow_schedule(stretch: bool) -> list[float]:
    """Steps the scheduler as Megatron-LM does, in a run of eight steps."""
    now, rates = build({}), []
    scheduler = OptimizerParamScheduler(
        now.optimizer, 0, 1, 0, 64, 3264, "linear", 0, 0, 1, "constant"
    )
    run = RunSettings(num_fragments=2, overlap=1, sync_interval=2, total_global_steps=8)
    with MegatronCallback(mode="local", settings=run, stretch_schedule=stretch) as diloco:
        diloco.begin(now.model, now.optimizer, scheduler, increment=32)
        while not diloco.learner.finished:
            rates.append((group := now.optimizer.param_groups[0])["lr"] / group["max_lr"])
            scheduler.step(32)
            diloco.end_step(256)
    return rates


# -- refusals --------------------------------------------------------------------------------------


def refusal_of(work) -> str:
    try:
        work()
    except UsageError as error:
        return str(error)
    return "accepted"


def refusals() -> dict[str, str]:
    """Settings that need a GPU are set after the model and the optimizer have been built."""
    now = build({"ddp": {"use_distributed_optimizer": True}})
    (chunk,), (inner,), diloco = (
        now.model,
        now.optimizer.chained_optimizers,
        MegatronCallback(**LOCAL),
    )

    def refused(model=now.model, optimizer=now.optimizer, *scheduler) -> str:
        return refusal_of(lambda: diloco.begin(model, optimizer, *scheduler))

    found = {}
    for config, names in (
        (chunk.config, "fp8_param fp4_param fp16"),
        (chunk.ddp_config, "fp8_param_gather reuse_grad_buf_for_mxfp8_param_ag use_megatron_fsdp"),
        (inner.config, "optimizer_cpu_offload use_precision_aware_optimizer"),
    ):
        for name in names.split():
            with mock.patch.object(config, name, True):
                found[name] = refused()
    with mock.patch.object(inner.config, "optimizer", "muon"):
        found["muon"] = refused()
    with mock.patch.object(chunk.ddp_config, name := "num_distributed_optimizer_instances", 2):
        found[name] = refused()
    layer_wise = type("LayerWiseDistributedOptimizer", (type(now.optimizer),), {})([inner])
    found["LayerWiseDistributedOptimizer"] = refused(optimizer=layer_wise)
    found["AdamW"] = refused(optimizer=inner.optimizer)
    found["GPTModel"] = refused(now.chunks)
    found["increment"] = refused(now.model, now.optimizer, object())
    found["split_data"] = refusal_of(
        lambda: MegatronCallback(split_data=True, **LOCAL).begin(now.model, now.optimizer)
    )
    fused = now.chunks[0].decoder.layers[0].mlp.linear_fc2
    describe = fused.sharded_state_dict

    def transposed(*arguments, **options):
        state = describe(*arguments, **options)
        entry = next(x for name, x in state.items() if name.endswith(".weight"))
        entry.data = entry.data.T
        return state

    with mock.patch.object(fused, "sharded_state_dict", transposed):
        found["decoder.layers.0.mlp.linear_fc2.weight"] = refused()
    return found


def train_without_the_integration(address: str, has_data_parallel: bool) -> str:
    now = build({"sizes": {"tensor_model_parallel_size": 2}})
    state = OptimizerState(now.model, [x.optimizer for x in now.optimizer.chained_optimizers])
    place = MegatronPlacement(now.model, now.optimizer).data_parallel if has_data_parallel else None

    def train() -> None:
        options = {"address": address, "learner_id": "a", "inner_state": state}
        with Island(now.model, data_parallel=place, **options) as island:
            while not island.finished:
                island.step(num_tokens=256, loss=step(now, parallel_state.get_data_parallel_rank()))

    return refusal_of(train)


# -- the example in a fleet ------------------------------------------------------------------------


def state_of(optimizer) -> list[float]:
    """Returns Adam's step count and the sum of its second moments over the whole model."""
    totals = torch.zeros(2, dtype=torch.float64)
    for tensor, state in optimizer.optimizer.state.items():
        totals[0] = state["step"] / dist.get_world_size()
        if param_is_not_shared(tensor) and param_is_not_tensor_parallel_duplicate(tensor):
            totals[1] += state["exp_avg_sq"].double().sum()
    dist.all_reduce(totals)
    return totals.tolist()


class RecordingCallback(MegatronCallback):
    def begin(self, model, optimizer, *arguments, **options) -> None:
        self._model, self._optimizer = model, optimizer
        super().begin(model, optimizer, *arguments, **options)
        self._record("begin")

    def end_step(self, *arguments) -> bool:
        self._record("step")
        is_over = super().end_step(*arguments)
        if self.learner.finished:
            self._record("end", loss=loss_of(self._model))
            # Megatron's own description of the shards, which the test puts together.
            shards = {}
            for key, entry in self._model[0].sharded_state_dict().items():
                pieces = entry.build() if hasattr(entry, "build") else [entry]
                for x in () if key.endswith("_extra_state") else pieces:
                    place = [x.key, x.global_shape, x.global_offset]
                    shards[json.dumps(place)] = x.data.detach().clone()
            save_file(shards, f"{os.environ['DILOCO_LEARNER_ID']}.{dist.get_rank()}.safetensors")
        return is_over

    def _record(self, kind: str, **more) -> None:
        line = {"kind": kind, "state": state_of(self._optimizer), **more}
        line["rate"] = self._optimizer.param_groups[0]["lr"]
        if not dist.get_rank():
            with Path(os.environ["DILOCO_LEARNER_ID"] + ".jsonl").open("a") as file:
                print(json.dumps(line), file=file)


if __name__ == "__main__":
    gpt.MegatronCallback = RecordingCallback
    gpt.main()
