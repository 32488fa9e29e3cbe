"""Leased samples through a StatefulDataLoader whose worker fetches ahead."""

import torch
from common import BATCH, CONTEXT, SAMPLES, ByteModel, example, train_step
from torchdata.stateful_dataloader import StatefulDataLoader

from learner_client import Learner
from learner_client.integrations.loading import FleetBatchSampler

if __name__ == "__main__":
    model = ByteModel()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    with (
        example(__doc__, data_mode="leases", data_length=len(SAMPLES)) as args,
        Learner(model, address=args.address, learner_id=args.learner_id) as learner,
    ):
        loader = StatefulDataLoader(
            SAMPLES,
            batch_sampler=FleetBatchSampler(learner, len(SAMPLES), BATCH),
            num_workers=1,
            multiprocessing_context="spawn",
        )
        for batch in loader:  # leases end with the run
            loss = train_step(model, optimizer, batch)
            learner.step(num_tokens=BATCH * CONTEXT, loss=loss)
