r"""Measures the shared model on held-out text while a fleet trains it.

    diloco run --learners 2 --global-steps 200 --evaluate-command "python examples/evaluate.py" \
        -- python examples/evaluate.py train

The status page, `diloco status` and the report then show the curves. See docs/operations.md.
"""

import sys

import torch
from common import BATCH, CONTEXT, SAMPLES, ByteModel, train_step
from torch.utils.data import DataLoader

from learner_client import Evaluator, Learner

TRAINING, HELD_OUT = SAMPLES[:-256], SAMPLES[-256:]


def evaluate(model: ByteModel) -> None:
    """Evaluates a published copy every 50 global steps, and the final one."""
    with Evaluator(model.eval()) as evaluator, torch.no_grad():
        for copy in evaluator:
            loss = model(HELD_OUT)
            copy.record(loss=loss, perplexity=loss.exp())
            print(f"global step {copy.global_step}, {copy.num_tokens} tokens: loss {loss:.4f}")


def train(model: ByteModel) -> None:
    """Trains as one learner until the run is complete."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    with Learner(model) as learner:
        for batch in learner.batches(DataLoader(TRAINING, BATCH, shuffle=True)):
            learner.step(num_tokens=BATCH * CONTEXT, loss=train_step(model, optimizer, batch))


if __name__ == "__main__":
    (train if sys.argv[1:] == ["train"] else evaluate)(ByteModel())
