"""A loop in the style of nanoGPT: random windows of a text, and a schedule that it sets by hand.

    diloco run --name nano --learners 2 --global-steps 300 -- python nanogpt.py LICENSE

With a constant seed and its own step count, all learners would train on the same batches, and a
restarted one would repeat its warm-up. So it seeds with `learner.seed`, which differs by learner
and by position in the run, and computes the learning rate from `learner.progress`.
"""

import math
import sys
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn

from learner_client import Learner

BATCH, BLOCK, WIDTH, ACCUMULATE = 8, 32, 64, 2
PEAK_RATE, FINAL_RATE, WARMUP = 3e-3, 3e-4, 0.05


class GPT(nn.Module):
    """Two causal transformer layers over bytes."""

    def __init__(self) -> None:
        super().__init__()
        self.wte, self.wpe = nn.Embedding(256, WIDTH), nn.Embedding(BLOCK, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.ln_f, self.lm_head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256, bias=False)
        self.wte.weight = self.lm_head.weight
        nn.init.normal_(self.wpe.weight, std=0.02)

    def forward(self, tokens: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Returns the mean loss for tokens and targets of shape (batch, BLOCK)."""
        x = self.wte(tokens) + self.wpe.weight
        mask = nn.Transformer.generate_square_subsequent_mask(BLOCK)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return F.cross_entropy(self.lm_head(self.ln_f(x)).mT, targets)


def get_batch() -> tuple[torch.Tensor, torch.Tensor]:
    """Draws random windows of the text with the global generator."""
    windows = data.unfold(0, BLOCK + 1, 1)[torch.randint(len(data) - BLOCK, (BATCH,))]
    return windows[:, :-1], windows[:, 1:]


def get_lr(progress: float) -> float:
    """A linear warm-up and a cosine decay, over the run's progress from 0 to 1."""
    if progress < WARMUP:
        return PEAK_RATE * (0.1 + 0.9 * progress / WARMUP)
    cosine = 0.5 * (1 + math.cos(math.pi * (progress - WARMUP) / (1 - WARMUP)))
    return FINAL_RATE + cosine * (PEAK_RATE - FINAL_RATE)


torch.manual_seed(1337)
data = torch.tensor(list(Path(sys.argv[1]).read_bytes()))
model = GPT()
optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95))

tokens = ACCUMULATE * BATCH * BLOCK
with Learner(model, optimizer, tokens_per_step=tokens) as learner:
    torch.manual_seed(learner.seed(1337))  # differs by learner, and after a restart
    while not (learner.finished or learner.draining):
        for group in optimizer.param_groups:
            group["lr"] = get_lr(learner.progress)
        for _ in range(ACCUMULATE):
            loss = model(*get_batch())
            (loss / ACCUMULATE).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        learner.record_loss(loss)
        optimizer.step()
        optimizer.zero_grad()
print(f"global step {learner.global_step}, loss {model(*get_batch()).item():.3f}")
