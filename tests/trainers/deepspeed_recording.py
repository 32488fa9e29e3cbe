"""Runs the DeepSpeed example, or the same training in a single process, and records its state.

    deepspeed_recording.py single
    deepspeed_recording.py ARGUMENTS_OF_THE_EXAMPLE

Each rank appends its optimizer state at the join and at the end to ``record/ID.RANK.jsonl``.
"""

import hashlib
import json
import os
import runpy
import sys
from pathlib import Path

import torch
from safetensors.torch import save_file

from learner_client import Island, Learner

EXAMPLES = Path(__file__).parents[2] / "examples"
NAME = f"record/{os.environ['DILOCO_LEARNER_ID']}.{os.environ.get('RANK', '0')}"


def record(**values) -> None:
    with open(f"{NAME}.jsonl", "a") as file:
        file.write(json.dumps(values) + "\n")


def record_state(kind: str, optimizer: torch.optim.Optimizer) -> None:
    states = list(optimizer.state.values())
    moments = sorted(x[k].numpy().tobytes() for x in states for k in ("exp_avg", "exp_avg_sq"))
    record(
        kind=kind,
        steps=sorted({int(x["step"]) for x in states}),
        largest=max((x["exp_avg_sq"].max().item() for x in states), default=0),
        digest=hashlib.sha256(b"".join(moments)).hexdigest(),
    )


def train_single() -> None:
    from common import BATCH, CONTEXT, SAMPLES, ByteModel, train_step

    model = ByteModel()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    with Learner(model, optimizer, tokens_per_step=BATCH * CONTEXT) as learner:
        record_state("joined", optimizer)
        own = SAMPLES[learner.shard :: learner.settings.num_learners]
        torch.manual_seed(learner.seed())
        while not (learner.finished or learner.draining):
            train_step(model, optimizer, own[torch.randint(len(own), (BATCH,))])
        learner.adopt_published()
        record_state("ended", optimizer)
    record(kind="loss", loss=model(SAMPLES[:256]).item())
    save_file(model.state_dict(), f"{NAME}.safetensors")


def train_example() -> None:
    from deepspeed.utils import safe_get_full_fp32_param

    def recorded(name: str, kind: str) -> None:
        method = getattr(Island, name)

        def wrapper(island):
            result = method(island)
            record_state(kind, sys._getframe(1).f_globals["engine"].basic_optimizer)
            return result

        setattr(Island, name, wrapper)

    recorded("__enter__", "joined")
    recorded("adopt_published", "ended")
    torch.distributed.destroy_process_group = lambda: None
    script = runpy.run_path(str(EXAMPLES / "deepspeed_zero.py"), run_name="__main__")
    record(kind="loss", loss=script["loss"].item())
    masters = {k: safe_get_full_fp32_param(x) for k, x in script["model"].named_parameters()}
    save_file({k: x.detach().clone() for k, x in masters.items()}, f"{NAME}.safetensors")


if __name__ == "__main__":
    sys.path.insert(0, str(EXAMPLES))
    train_single() if "single" in sys.argv else train_example()
