"""A learner of release 0.3.0, which knows no sites, trains beside learners that use a relay."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from safetensors.numpy import load_file

from diloco_fleet.local.plan import free_ports
from tests.compatibility.versions import TODAY
from tests.support.fleet.sharded import LOOP
from tests.support.fleet.view import read_lines

pytestmark = [pytest.mark.integration, pytest.mark.release]

GLOBAL_STEPS = 12


@pytest.mark.parametrize("sources", ["0.3.0"], indirect=True)
def test_all_contribute_to_every_round_and_end_with_one_model(sources, tmp_path, monkeypatch):
    def start(name, source, *command):
        return stack.enter_context(source.start(*command, log=tmp_path / f"{name}.log"))

    def lines(kind):
        return [x for x in read_lines(tmp_path / "journal.jsonl") if x["kind"] == kind]

    leader, page, relay = (f"127.0.0.1:{port}" for port in free_ports(0, 0, 0))
    sources = {"released": sources["released"], "today-0": TODAY, "today-1": TODAY}
    with ExitStack() as stack:
        start(
            *("leader", TODAY, "synchronizer_server.cli", "serve", "--address", leader),
            *("--http-address", page, "--store", "store", "--journal", "journal.jsonl"),
            *("--num-learners", 3, "--quorum", 3, "--total-global-steps", GLOBAL_STEPS),
            *("--num-fragments", 3, "--sync-interval", 6),
        )
        flags = ("--site", "east", "--synchronizer", leader, "--address", relay)
        start("relay", TODAY, "diloco_fleet.cli", "relay", *flags).wait_until(
            lambda: lines("relay")
        )
        # A datacenter sets this for all its learners, also for those that it has yet to upgrade.
        monkeypatch.setenv("DILOCO_SITE", "east")
        learners = {name: start(name, x, LOOP, leader, name) for name, x in sources.items()}
        for name, learner in learners.items():
            assert f"source: {sources[name].root}/learner_client" in learner.finish()
    rounds = lines("round")
    assert [set(x["contributors"]) for x in rounds] == [set(sources)] * GLOBAL_STEPS
    assert lines("site")[-1]["learners"] == ["today-0", "today-1"]
    num_sums, *_ = rounds[-1]["sites"]["east"]
    assert num_sums >= GLOBAL_STEPS / 2
    released, *others = (load_file(tmp_path / f"{name}.safetensors") for name in sources)
    assert all(x.all() for x in released.values()), "every parameter has moved from zero"
    assert all((own[key] == x).all() for own in others for key, x in released.items())
