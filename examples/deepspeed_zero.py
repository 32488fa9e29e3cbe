"""A DeepSpeed loop as an island: a byte-level language model under ZeRO.

    diloco run --learners 2 --global-steps 100 -- deepspeed --num_gpus 2 examples/deepspeed_zero.py

Without GPUs, set DS_ACCELERATOR=cpu. Inside a shell script, give the `deepspeed` launcher
`--master_port $MASTER_PORT`. The learners of a run may differ in their ZeRO stage. DeepSpeed's
schedulers count the steps of their own process, unless you hand them to a `LearnerCallback`.

Offloading to NVMe, MoE layers, quantized weights, and pipeline, tensor and sequence parallelism are
refused before the join, as are some rarer options. fp16, resuming from DeepSpeed's own checkpoints
and its compiled optimizers are untested, and our image has no nvcc to compile those. A restart
forgets the loss scale of fp16. See docs/integrations.md#deepspeed.
"""

import argparse

import deepspeed
import torch
from common import BATCH, CONTEXT, SAMPLES, ByteModel

from learner_client import Island

ACCUMULATED = 2

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--stage", type=int, default=3, choices=range(4), help="of ZeRO")
parser.add_argument("--bf16", action="store_true", help="with master weights in fp32")
parser.add_argument("--local_rank", help="the deepspeed launcher passes it")
args = parser.parse_args()

if not torch.cuda.is_available():  # gloo suffices, so DeepSpeed need not compile anything.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False

model = ByteModel()
engine, *_ = deepspeed.initialize(
    model=model,
    optimizer=torch.optim.AdamW(model.parameters(), lr=1e-2),
    config={
        "train_micro_batch_size_per_gpu": BATCH,
        "gradient_accumulation_steps": ACCUMULATED,
        "bf16": {"enabled": args.bf16},
        "zero_optimization": {"stage": args.stage, "reduce_bucket_size": 100_000},
    },
)

with Island(engine) as island:
    index, count = island.rank_shard
    own = SAMPLES[index::count]
    chance = torch.Generator().manual_seed(island.seed())
    while not (island.finished or island.draining):
        batch = own[torch.randint(len(own), (BATCH,), generator=chance)]
        loss = engine(batch.to(engine.device, non_blocking=True))
        engine.backward(loss)
        engine.step()
        if engine.was_step_applied():
            island.step(num_tokens=ACCUMULATED * BATCH * CONTEXT, loss=loss)
    island.adopt_published()

with torch.no_grad():
    loss = engine(SAMPLES[:256].to(engine.device))
print(f"global step {island.global_step}, loss {loss.item():.6f}")
torch.distributed.destroy_process_group()
