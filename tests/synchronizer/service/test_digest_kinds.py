"""Versions carry XXH3 digests, and peers of release 0.1.0 see SHA-256 instead."""

from __future__ import annotations

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import DigestKind
from tests.support.synchronizer.fake_learner import ACCEPTED, make_settings, serving
from tests.support.synchronizer.fake_watcher import FakeWatcher
from tests.support.synchronizer.store_in_memory import StoreInMemory

pytestmark = pytest.mark.asyncio

SETTINGS = make_settings(num_learners=1, codec_down="bf16")
"""An int4 delta would be larger than the smallest fragment, which would then travel whole."""


async def follow_rounds(fleet, learner, watcher, num_rounds):
    """Answers pulls on the bases that the watcher holds."""
    for _ in range(num_rounds):
        await until(watcher.follows)
        await learner.step()
        pull = await learner.expect("pull")
        answer = await learner.push(pull, base=version_to(watcher.held[pull.fragment][0]))
        assert answer.outcome == ACCEPTED
        await fleet.committed_is(pull.global_step)
    await until(watcher.follows)


async def test_old_watcher_gets_sha256_throughout_and_its_pushes_are_accepted():
    async with serving(settings=SETTINGS) as fleet:
        (a,) = await fleet.seeded("a")
        watcher = FakeWatcher(fleet, checks_xxh3=False).start()
        await follow_rounds(fleet, a, watcher, 9)
        assert [kind for _, kind in watcher.kinds[4:]] == [pb.UPDATE_KIND_DELTA] * 9
        assert {DigestKind.of(x.digest) for x, _ in watcher.held.values()} == {DigestKind.SHA256}
        assert {DigestKind.of(x.digest) for x in a.versions()} == {DigestKind.XXH3}
        await watcher.stop()


async def test_sha256_is_not_computed_without_an_old_peer():
    async with serving(settings=SETTINGS) as fleet:
        (a,) = await fleet.seeded("a")
        watcher = FakeWatcher(fleet).start()
        await follow_rounds(fleet, a, watcher, 9)
        await watcher.stop()
        for history in fleet.engine.updates._histories:
            assert {kind for _, known in history.digests for kind in known} == {DigestKind.XXH3}
            assert all(
                len(x) == 16 for y in (history.full, *history.chain) for x in y.digests.values()
            )


async def test_learner_that_resumes_with_sha256_digests_gets_no_whole_fragment():
    store = StoreInMemory()
    async with serving(settings=SETTINGS, store=store) as fleet:
        (a,) = await fleet.seeded("a")
        old = FakeWatcher(fleet, checks_xxh3=False).start()
        await follow_rounds(fleet, a, old, 4)
        await old.stop()
    async with serving(settings=SETTINGS, store=store) as fleet:
        resumed = FakeWatcher(fleet).start(old.held)
        await until(lambda: resumed.caught_up)
        assert resumed.kinds == []
        a = await fleet.learner("a")
        for _ in range(4):
            await a.step()
            pull = await a.expect("pull")
            answer = await a.push(pull, base=version_to(old.held[pull.fragment][0]))
            assert answer.outcome == ACCEPTED
        await fleet.committed_is(8)
        await until(resumed.follows)
        assert [kind for _, kind in resumed.kinds] == [pb.UPDATE_KIND_DELTA] * 4
        await resumed.stop()
