"""Runs a module or script with torchtitan adapted to a CPU, and offers it small configs.

    python titan_on_cpu.py MODULE_OR_SCRIPT --module small_configs --config tiny_llama ...

On the stand-in device, only the adaptations to gloo, torch 2.13 and the lack of Triton apply.
With the variable RECORD, each rank appends the batches that it trains on to a file in that folder.
"""

import json
import os
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule

# This module imports triton.
sys.modules["torchtitan.distributed.minimal_async_ep.kernels"] = mock.MagicMock()

from torchtitan.tools import utils  # noqa: E402


def nothing(*_):
    pass


if not torch.cuda.is_available():
    utils.device_type = "cpu"
    utils.device_module = SimpleNamespace(
        set_device=nothing,
        synchronize=nothing,
        empty_cache=nothing,
        reset_peak_memory_stats=nothing,
        device_count=lambda: 1,
        current_device=lambda: 0,
        get_device_name=lambda *_: "cpu",
        memory_stats=lambda *_: {},
        get_device_properties=lambda *_: SimpleNamespace(total_memory=1 << 34),
    )
dist.set_timeout = dist.distributed_c10d._set_pg_timeout  # new in torch 2.14

from torchtitan.models import llama3, qwen3  # noqa: E402
from torchtitan.models.common.attention import ScaledDotProductAttention  # noqa: E402
from torchtitan.models.llama3.config_registry import llama3_debugmodel  # noqa: E402
from torchtitan.models.qwen3.config_registry import qwen3_moe_debug  # noqa: E402
from torchtitan.trainer import Trainer  # noqa: E402

for package in (llama3, qwen3):  # FlexAttention has no backward pass on a CPU.
    package.get_attention_config = lambda *_: ScaledDotProductAttention.Config()
stock_init, stock_process = Trainer.__init__, Trainer.post_dataloading_process


def init(trainer, config):
    stock_init(trainer, config)
    for module in (x for part in trainer.model_parts for x in part.modules()):
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # gloo lacks PREMUL_SUM.


def process(trainer, input_dict, labels):
    if folder := os.environ.get("RECORD"):
        line = {
            "step": trainer.step,
            "rate": trainer.optimizers.optimizers[0].param_groups[0]["lr"],
            "tokens": input_dict["input"].flatten().tolist(),
        }
        name = f"{os.environ['DILOCO_LEARNER_ID']}.{dist.get_rank()}.jsonl"
        with Path(folder, name).open("a") as file:
            print(json.dumps(line), file=file)
    return stock_process(trainer, input_dict, labels)


Trainer.__init__, Trainer.post_dataloading_process = init, process


def shrunk(config):
    config.model_spec.model.layers = config.model_spec.model.layers[:2]
    config.hf_assets_path, config.dataloader.dataset_path = "tokenizer", "corpus"
    config.parallelism.spmd_backend = "partial_dtensor"  # The default needs torch 2.14.
    training = config.training
    training.seq_len, training.local_batch_size = 32, 2
    training.mixed_precision_param, training.disable_cuda_graphs = "float32", True
    return config


def tiny_llama():
    return shrunk(llama3_debugmodel())


def tiny_experts():
    build = qwen3._build_qwen3_moe_layers
    sizes = {"n_heads": 2, "n_kv_heads": 2, "moe_hidden_dim": 32, "num_experts": 4, "top_k": 2}
    with mock.patch.object(qwen3, build.__name__, lambda **given: build(**given | sizes)):
        config = shrunk(qwen3_moe_debug())
    config.checkpoint.export_dtype = "float32"
    return config


if __name__ == "__main__":
    torch.set_num_threads(1)
    sys.modules["small_configs"] = SimpleNamespace(tiny_llama=tiny_llama, tiny_experts=tiny_experts)
    program = sys.argv.pop(1)
    (runpy.run_path if program.endswith(".py") else runpy.run_module)(program, run_name="__main__")
