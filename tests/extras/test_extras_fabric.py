"""What ``Fabric.setup`` returns trains under the names of the model."""

from __future__ import annotations

import torch
from lightning import Fabric

from learner_client import Learner, load_published
from tests.support.learner.learner_kit import descend, flat, make_model
from tests.support.learner.published_kit import bits, exported, synchronizer


def test_a_plain_model_loads_the_run_of_a_fabric_loop(tmp_path):
    model, plain = make_model(), make_model(1)
    adam = torch.optim.AdamW(model.parameters())
    wrapped, optimizer = Fabric(accelerator="cpu").setup(model, adam)
    options = {"learner_id": "a", "tokens_per_step": 16}
    with synchronizer() as fleet, Learner(wrapped, optimizer, address=fleet.address, **options):
        load_published(plain, fleet.address)
        assert torch.equal(flat(plain), flat(model))
        assert exported(fleet.address, tmp_path, "--names", "parameters") == bits(
            model.state_dict()
        )
        descend(wrapped, optimizer)
