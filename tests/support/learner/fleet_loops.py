"""Runs a test's own training steps against a leader in the same event loop."""

import asyncio

from learner_client import Learner


def learner_of(fleet, name, model, optimizer=None, **options):
    tokens = None if optimizer is None else 16
    return Learner(
        model, optimizer, address=fleet.address, learner_id=name, tokens_per_step=tokens, **options
    )


async def train_until(condition, *steps):
    async with asyncio.timeout(120):
        while not condition():
            for step in steps:
                step()
            await asyncio.sleep(0.01)  # A step blocks the loop that the leader runs in.
