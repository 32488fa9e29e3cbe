"""A learner that reports absurd numbers of tokens spoils no record."""

from pathlib import Path

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.values.counts import MAX_COUNT
from synchronizer_server.store.disk import DiskStore
from tests.support.synchronizer.fake_learner import ACCEPTED, LoopbackLeader, make_settings

pytestmark = pytest.mark.asyncio

_SPOILS = 1 + 2**63 // MAX_COUNT
"""Reports of as many tokens as one may claim, whose sum no longer fits into a record."""


@pytest.mark.parametrize("durability", ["disk", "async"])
async def test_token_count_overflow_does_not_fail_a_round(tmp_path: Path, durability: str) -> None:
    def fleet() -> LoopbackLeader:
        store = DiskStore(tmp_path / "store", "run", durability=durability)
        return LoopbackLeader(settings=make_settings(num_learners=2, grace=False), store=store)

    first = await fleet().start()
    _, evil = await first.seeded("honest", "evil")
    for _ in range(_SPOILS):
        await evil.step(MAX_COUNT)
    roster = first.engine.core.state.roster
    await until(lambda: roster.find("evil").local_step == _SPOILS)
    assert (await evil.push(await evil.expect("pull"))).outcome == ACCEPTED
    await first.committed_is(1)
    committed = (await first.status()).global_step
    await first.stop(drain=False)

    again = await fleet().start()
    assert again.committed == committed
    assert again.engine.core.state.account.of("evil").trained == MAX_COUNT
    await again.stop()
