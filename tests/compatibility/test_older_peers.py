"""A process of release 0.7.0 and one of today's refuse each other with one clear error."""

import contextlib

import pytest

from diloco_fleet.local.plan import free_ports
from tests.compatibility import stored
from tests.compatibility.mixed_fleet import MixedFleet
from tests.compatibility.prepared_run import prepare
from tests.compatibility.versions import TODAY

pytestmark = [
    pytest.mark.integration,
    pytest.mark.parametrize("sources", ["0.7.0"], indirect=True),
]

ERROR = "is older than release 0.8.0"


def failure_of(source, run, *command) -> str:
    """Returns the output of a command that must end with an error."""
    with source.start(*command, log=run / "refused.log") as process:
        assert process.wait(45) != 0
    return process.output()


@pytest.mark.release
@pytest.mark.parametrize(("hub", "learner"), [("today", "released"), ("released", "today")])
def test_a_learner_ends_with_the_remedy(sources, hub, learner, tmp_path):
    run = prepare(sources[hub], tmp_path)
    with stored.serving(sources[hub], run) as (address, _):
        script = ("tests.compatibility.own_loop", address, "a")
        last_line = failure_of(sources[learner], run, *script).splitlines()[-1]
        assert "PROTOCOL_MISMATCH" in last_line
        assert ERROR in last_line
        if hub == "released":
            assert ERROR in failure_of(
                TODAY, run, "diloco_fleet.cli", "status", "--address", address
            )


@pytest.mark.release
def test_the_standby_of_a_mixed_pair_logs_the_remedy(sources, tmp_path):
    run = prepare(sources["released"], tmp_path)
    with contextlib.ExitStack() as stack:
        fleet = MixedFleet(stack, run, is_scaled_out=False)
        fleet.serve(0, sources["released"])
        fleet.serve(1, TODAY)
        synchronizers = [fleet.processes[f"synchronizer-{index}"] for index in range(2)]
        fleet.wait_until(
            lambda: any(ERROR in process.output() for process in synchronizers), "the error"
        )


@pytest.mark.release
def test_a_leader_names_its_older_shard(sources, tmp_path):
    leader, page, *shards = (f"127.0.0.1:{port}" for port in free_ports(0, 0, 0, 0))
    with contextlib.ExitStack() as stack:

        def start(name, source, *arguments):
            log = tmp_path / f"{name}.log"
            command = ("synchronizer_server.cli", *arguments, "--store", name)
            return stack.enter_context(source.start(*command, log=log))

        start("old", sources["released"], "shard", "--address", shards[0])
        start("new", TODAY, "shard", "--address", shards[1])
        flags = ("--address", leader, "--http-address", page, "--shard-addresses", ",".join(shards))
        hub = start("leader", TODAY, "serve", *flags)
        hub.wait_until(lambda: f"shard 0 at {shards[0]}: it {ERROR}" in hub.output())
