"""A deployment that still starts ``diloco-synchronizer own`` trains, and survives its loss."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.health import check_serving
from diloco_fleet.local.plan import free_ports
from diloco_fleet.local.standby import write_key
from tests.compatibility.versions import TODAY
from tests.support.fleet.sharded import LOOP
from tests.support.fleet.view import read_lines

pytestmark = pytest.mark.release


def is_healthy(address):
    try:
        check_serving(address, timeout_s=1.0)
    except DilocoError:
        return False
    return True


def test_a_deployment_with_an_owner_trains_and_survives_its_loss(tmp_path):
    leader, address, health, page = (f"127.0.0.1:{port}" for port in free_ports(0, 0, 0, 0))
    write_key(tmp_path / "key")

    def steps():
        lines = read_lines(tmp_path / "journal.jsonl")
        return [line["global_step"] for line in lines if line["kind"] == "round"]

    with ExitStack() as stack:

        def start(name, *command):
            return stack.enter_context(TODAY.start(*command, log=tmp_path / f"{name}.log"))

        start(
            *("leader", "synchronizer_server.cli", "serve", "--address", leader),
            *("--store", "store", "--journal", "journal.jsonl", "--key-file", "key"),
            *("--num-learners", 1, "--num-fragments", 3, "--sync-interval", 3),
            *("--recipe", "fast", "--http-address", page),
        )
        owner = start(
            *("owner", "synchronizer_server.cli", "own", "--address", address),
            *("--peers", leader, "--key-file", "key", "--health-address", health),
        )
        learner = start("learner", LOOP, leader, "learner-0")
        owner.wait_until(lambda: is_healthy(health))
        owner.wait_until(steps)
        owner.kill()
        wanted = len(steps()) + 6
        learner.wait_until(lambda: len(steps()) >= wanted)
    assert steps()[:wanted] == list(range(1, wanted + 1))
    assert owner.log.read_text().count("is deprecated") == 1
