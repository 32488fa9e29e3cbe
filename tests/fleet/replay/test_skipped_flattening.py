"""A run whose hub stops and resumes flattening says so, and replays from its tape."""

from itertools import groupby

import pytest

from diloco_fleet.replay.run import hash_of, replay
from synchronizer_server.tape.reader import Tape
from tests.support.fleet.recording_bench import Toy, bench_in

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize(
    ("recipe", "skips", "warnings"),
    [("fast", [False, True, False], [("FLATTENING_SKIPPED", 1, True)]), ("classic", [False], [])],
)
async def test_tape_names_the_rounds_that_were_not_flattened(tmp_path, recipe, skips, warnings):
    async with bench_in(tmp_path, recipe=recipe, outer_optimizer="isoloco-wide") as bench:
        fragments = bench.engine.fragments
        for obstacle in ("", "it lacks something", ""):
            fragments.hub = fragments.hub._replace(obstacle=obstacle)
            await bench.run(5)
        _, logged = bench.engine.store.load()
        listed = bench.engine.warnings.to_messages()
    tape = Tape(tmp_path)
    rounds = (x.round for x in tape if x.HasField("round"))
    assert [key for key, _ in groupby(x.skips_flattening for x in rounds)] == skips
    assert [(x.reason, x.count, x.resolved) for x in listed if x.subject == "hub"] == warnings
    assert replay(tape, Toy).hash == hash_of(logged[p].digest() for p in range(4))
