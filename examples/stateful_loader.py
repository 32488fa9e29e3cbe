"""Divides the data of a StatefulDataLoader whose worker fetches ahead."""

import torch
from common import BATCH, CONTEXT, SAMPLES, ByteModel, example, train_step
from torchdata.stateful_dataloader import StatefulDataLoader

from learner_client import Learner

if __name__ == "__main__":
    model = ByteModel()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    with (
        example(__doc__) as args,
        Learner(model, address=args.address, learner_id=args.learner_id) as learner,
    ):
        workers = {"num_workers": 1, "multiprocessing_context": "spawn", "persistent_workers": True}
        for batch in learner.batches(StatefulDataLoader(SAMPLES, BATCH, shuffle=True, **workers)):
            loss = train_step(model, optimizer, batch)
            learner.step(num_tokens=BATCH * CONTEXT, loss=loss)
