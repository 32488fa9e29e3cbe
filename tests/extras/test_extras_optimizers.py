"""The optimizers that the manual names keep the length of their steps through every recovery."""

from functools import partial

import pytest
import torch
from madgrad import MADGRAD
from prodigyopt import Prodigy
from pytorch_optimizer import SAM, Lookahead
from schedulefree import AdamWScheduleFree, RAdamScheduleFree, SGDScheduleFree
from torchao.optim import AdamW8bit

from tests.support.learner.step_lengths import WAYS, TorchTrainee, compare_steps, is_about_one
from tests.support.tiers import for_release

pytestmark = pytest.mark.asyncio

OPTIMIZERS = {
    "Prodigy": Prodigy,
    "MADGRAD": partial(MADGRAD, lr=1e-3),
    "schedule-free AdamW": partial(AdamWScheduleFree, warmup_steps=150),
    "schedule-free RAdam": RAdamScheduleFree,
    "schedule-free SGD": partial(SGDScheduleFree, lr=0.1),
    "Lookahead": lambda x: Lookahead(torch.optim.AdamW(x)),
    "SAM": lambda x: SAM(x, torch.optim.AdamW),
    "8-bit AdamW": AdamW8bit,
}


@pytest.mark.parametrize("way", [WAYS[0], *for_release(*WAYS[1:])])
@pytest.mark.parametrize("name", ["Prodigy", *for_release(*list(OPTIMIZERS)[1:])])
async def test_steps_are_as_long_as_an_undisturbed_learner_s(tmp_path, caplog, name, way):
    with torch.compiler.set_stance("force_eager"):
        ratio = await compare_steps(partial(TorchTrainee, OPTIMIZERS[name]), way, tmp_path)
    assert is_about_one(ratio)
    assert "FRESH_STATE" not in caplog.text
