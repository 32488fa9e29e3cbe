"""A script with checkpoints and a journal, which trains against a leader in the same event loop."""

import asyncio
import contextlib
import json

import torch

from learner_client import Learner
from learner_client.core import sources
from tests.support.learner.learner_kit import descend, make_model, make_settings

SETTINGS = make_settings(num_learners=3, startup_wait_s=0.0, grace=False)
"""With a grace window, a restarted leader would wait a heartbeat timeout for absent learners."""
STALE_ROUNDS = sources.RECENT_SYNCS * SETTINGS.num_fragments


class Script:
    """A process that a launcher has started."""

    def __init__(self, fleet, folder, name="a", **options):
        self.model = make_model()
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.journal = folder / f"{name}.jsonl"
        variables = {
            "DILOCO_ADDRESS": fleet.address,
            "DILOCO_LEARNER_ID": name,
            "DILOCO_CHECKPOINTS": str(folder / "checkpoints"),
            "DILOCO_JOURNAL": str(self.journal),
        }
        self.learner = Learner(
            self.model, self.optimizer, tokens_per_step=16, _environ=variables, **options
        )

    async def __aenter__(self):
        await self.learner.__aenter__()
        return self

    async def __aexit__(self, *error):
        await self.learner.__aexit__(*error)

    @property
    def num_steps(self):
        return max((int(x["step"]) for x in self.optimizer.state.values()), default=0)

    @property
    def source(self):
        lines = map(json.loads, self.journal.read_text().splitlines())
        return [x["source"] for x in lines if x["kind"] == "recovered"][-1]

    async def train_until(self, condition):
        async with asyncio.timeout(120):
            while not condition():
                descend(self.model, self.optimizer)
                await asyncio.sleep(0.01)  # A step blocks the loop that the leader runs in.

    async def rounds(self, number):
        goal = self.learner.global_step + number
        await self.train_until(lambda: self.learner.global_step >= goal)

    @contextlib.asynccontextmanager
    async def beside(self, peer):
        entering = asyncio.ensure_future(self.__aenter__())
        await peer.train_until(entering.done)
        try:
            yield await entering
        finally:
            await self.learner.aclose()
