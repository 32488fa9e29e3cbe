"""A release's learner trains beside today's, through a leader and shards of either version."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from safetensors.numpy import load_file

from diloco_fleet.local.plan import free_ports
from tests.compatibility.versions import TODAY, releases_from
from tests.support.fleet.sharded import LOOP
from tests.support.fleet.view import read_lines

pytestmark = pytest.mark.integration

GLOBAL_STEPS = 12


@pytest.mark.parametrize(
    ("sources", "leader_version", "first_shard_version"),
    [
        ("0.1.0", "today", "today"),
        *(
            pytest.param(release, leader, "released", marks=pytest.mark.release)
            for release in releases_from("0.2.0")
            for leader in ("today", "released")
        ),
    ],
    indirect=["sources"],
)
def test_both_learners_contribute_to_every_round_and_end_with_one_model(
    sources, leader_version, first_shard_version, tmp_path
):
    leader, page, *shards = (f"127.0.0.1:{port}" for port in free_ports(0, 0, 0, 0))
    with ExitStack() as stack:

        def start(name, source, *command):
            return stack.enter_context(source.start(*command, log=tmp_path / f"{name}.log"))

        for index, address in enumerate(shards):
            flags = ("--address", address, "--store", f"store/shards/{index}")
            source = TODAY if index else sources[first_shard_version]
            start(f"shard-{index}", source, "synchronizer_server.cli", "shard", *flags)
        start(
            *(
                "leader",
                sources[leader_version],
                "synchronizer_server.cli",
                "serve",
                "--address",
                leader,
            ),
            *("--shard-addresses", ",".join(shards), "--http-address", page),
            *("--store", "store", "--journal", "journal.jsonl"),
            *("--num-learners", 2, "--quorum", 2, "--total-global-steps", GLOBAL_STEPS),
            *("--num-fragments", 3, "--sync-interval", 6),
        )
        learners = {name: start(name, x, LOOP, leader, name) for name, x in sources.items()}
        for name, learner in learners.items():
            assert f"source: {sources[name].root}/learner_client" in learner.finish()
    rounds = [x for x in read_lines(tmp_path / "journal.jsonl") if x["kind"] == "round"]
    assert [set(x["contributors"]) for x in rounds] == [{"released", "today"}] * GLOBAL_STEPS
    TODAY.run("diloco_fleet.cli", "export", "store", "--out", "model", folder=tmp_path)
    exported = load_file(tmp_path / "model" / "model.safetensors")
    assert all(x.all() for x in exported.values()), "every parameter has moved from zero"
    for name in sources:
        own = load_file(tmp_path / f"{name}.safetensors")
        assert all((own[key] == value).all() for key, value in exported.items())
