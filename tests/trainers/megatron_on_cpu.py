"""Adapts Megatron-Core to a CPU and gloo when it is imported, and can then run a script.

python megatron_on_cpu.py SCRIPT ...
"""

import contextlib
import os
import runpy
import sys
import warnings

import torch
import torch.distributed as dist

os.environ["TORCHDYNAMO_DISABLE"] = "1"  # Megatron compiles its fused functions.


def nothing(*_, **__):
    pass


def on_cpu(function):
    def create(*arguments, **options):
        if str(options.get("device")).startswith("cuda"):
            options["device"] = "cpu"
        return function(*arguments, **options)

    return create


def type_for_megatron(tensor, *arguments, **options):
    result = torch._C.TensorBase.type(tensor, *arguments, **options)
    is_asked = sys._getframe(1).f_globals["__name__"].startswith("megatron.")
    return result.replace(".", ".cuda.") if is_asked and isinstance(result, str) else result


class Transfer:
    """An asynchronous collective that reads its input at once, and writes only when it is awaited.

    That is the order in which an update that is written meanwhile would be lost.
    """

    current = None

    def __init__(self, _group, async_ops=False):
        self._is_async, self._writes = async_ops, []

    def __enter__(self):
        Transfer.current = self
        return self

    def __exit__(self, *_):
        if not self._is_async:
            self.wait()

    def wait(self):
        while self._writes:
            torch.Tensor.copy_(*self._writes.pop(0))


def gather(output, shard, *, group, async_op):
    parts = [torch.empty_like(shard) for _ in range(group.size())]
    dist.all_gather(parts, shard, group)
    Transfer.current._writes.append((output, torch.cat(parts)))


def reduce_scatter(shard, whole, *, op, group, async_op):
    dist.all_reduce(total := whole.clone(), op, group)
    Transfer.current._writes.append((shard, total.chunk(group.size())[group.rank()]))


groups = {}


def create_group(ranks, **_):
    """Megatron wants dozens of groups of the same ranks, and gloo polls in a thread for each."""
    if (key := tuple(ranks)) not in groups:
        groups[key] = dist.new_group(ranks)
    return groups[key]


with warnings.catch_warnings(action="ignore"):  # Transformer Engine and Apex are missing.
    from megatron.core import parallel_state, tensor_parallel
    from megatron.core.distributed import param_and_grad_buffer
    from megatron.core.models.gpt import GPTModel, gpt_layer_specs  # noqa: F401
    from megatron.core.optimizer import distrib_optimizer
    from megatron.core.tensor_parallel import random
    from megatron.core.transformer import TransformerConfig
    from megatron.core.transformer.moe import moe_utils

torch.set_num_threads(1)
torch.cuda.current_device = lambda: "cpu"
torch.cuda.set_device = torch.cuda.synchronize = torch.cuda.is_current_stream_capturing = nothing
torch.Tensor.type, torch.Tensor.cuda = type_for_megatron, lambda tensor, *_, **__: tensor
for name in ("tensor", "zeros", "ones", "empty", "arange"):
    setattr(torch, name, on_cpu(getattr(torch, name)))
param_and_grad_buffer._coalescing_manager = Transfer
param_and_grad_buffer.dist_all_gather_func = gather
param_and_grad_buffer.dist_reduce_scatter_func = reduce_scatter
moe_utils.te_general_gemm = None  # It is not defined without Transformer Engine.
parallel_state.create_group = create_group
distrib_optimizer.Adam = torch.optim.AdamW
tensor_parallel.model_parallel_cuda_manual_seed = nothing
random.CudaRNGStatesTracker.fork = lambda *_: contextlib.nullcontext()
check_config = TransformerConfig.__post_init__


def initialize_on_cpu(config):
    config.use_cpu_initialization = True
    check_config(config)


TransformerConfig.__post_init__ = initialize_on_cpu

if __name__ == "__main__":
    runpy.run_path(sys.argv.pop(1), run_name="__main__")
