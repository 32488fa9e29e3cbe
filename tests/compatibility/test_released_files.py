"""Files that a release wrote open today, with the values that it read from them."""

import json
from http import HTTPStatus
from urllib.request import ProxyHandler, build_opener

import pytest
from safetensors.torch import load_file

from synchronizer_server.tape.reader import Tape
from tests.compatibility import stored
from tests.compatibility.versions import (
    NEWEST_WITH_RUN,
    OLDEST,
    PATIENCE_S,
    TODAY,
    copy_of,
    in_ci,
    readings_of,
    recorded,
    released_surface,
    releases_from,
)
from tests.support.fleet.command_line import output_of

RELEASES = releases_from(OLDEST, NEWEST_WITH_RUN)
RUNS = ("finished", "disturbed")


@pytest.fixture(scope="module")
def served(release, tmp_path_factory):
    """Today's synchronizer on the released store: its HTTP URL and what it publishes."""
    run = copy_of(release, "finished", tmp_path_factory.mktemp("released"))
    with stored.serving(TODAY, run) as (address, url):
        yield url, stored.read_published(run, address)


@pytest.mark.integration
def test_store_publishes_the_same_model(served, readings):
    _, published = served
    assert published == readings["store"]
    assert published["weights"] == readings["export"]["weights"]


@pytest.mark.integration
def test_http_routes_answer_and_status_keeps_its_keys(served):
    url, _ = served
    opener = build_opener(ProxyHandler({}))
    surface = released_surface()
    for route in surface["routes"]:
        with opener.open(url + route, timeout=PATIENCE_S) as response:
            assert response.status == HTTPStatus.OK, route
    with opener.open(url + "/status.json", timeout=PATIENCE_S) as response:
        assert not set(surface["status_keys"]) - set(json.load(response))


@pytest.mark.integration
@pytest.mark.parametrize("release", in_ci(OLDEST, NEWEST_WITH_RUN, last=NEWEST_WITH_RUN))
def test_snapshot_restores_the_same_model(release, readings, tmp_path):
    run = copy_of(release, "finished", tmp_path)
    stored.restore_snapshot(TODAY, run)
    with stored.serving(TODAY, run) as (address, _):
        assert stored.read_published(run, address) == readings["snapshot"] != readings["store"]


@pytest.mark.parametrize(
    ("release", "name"), [(x, name) for x in RELEASES for name in readings_of(x)["checkpoints"]]
)
def test_learner_checkpoint_has_the_same_state(release, readings, name):
    assert (
        stored.read_checkpoint(recorded(release) / "finished" / name)
        == readings["checkpoints"][name]
    )


def test_distributed_checkpoint_restores_model_optimizer_and_learner(release, readings):
    from learner_client.integrations.dcp import load_checkpoint

    model, optimizer, learner = stored.small_loop()
    load_checkpoint(recorded(release) / "dcp", model, optimizer, learner=learner)
    with learner:
        assert stored.read_loop(model, optimizer, learner) == readings["dcp"]


@pytest.mark.parametrize(
    ("source", "reading"), [(".", "store"), ("store", "store"), ("snapshots/1.12", "snapshot")]
)
def test_run_store_and_snapshot_export_the_same_model(release, readings, source, reading, tmp_path):
    output_of("export", recorded(release) / "finished" / source, "--out", tmp_path)
    assert stored.digests(load_file(tmp_path / "model.safetensors")) == readings[reading]["weights"]


def test_export_has_the_same_model(release, readings):
    assert stored.read_export(recorded(release) / "finished") == readings["export"]


@pytest.mark.parametrize("release", releases_from("0.3.0", NEWEST_WITH_RUN))
def test_replayed_tape_has_damped_rounds(release):
    """Thus the tests of the decisions and of the bits cover damping."""
    assert any(x.round.damping for x in Tape(recorded(release) / "disturbed/store/tape"))


@pytest.mark.release
@pytest.mark.usefixtures("same_kernels")
@pytest.mark.parametrize("name", RUNS)
def test_tape_replays_bit_for_bit_on_its_corpus(release, readings, name, tmp_path):
    assert stored.replay_hash(TODAY, copy_of(release, name, tmp_path)) == readings["replay"][name]


@pytest.mark.usefixtures("same_kernels")
@pytest.mark.integration
@pytest.mark.parametrize(
    ("release", "start"),
    [
        pytest.param(release, start, marks=() if release == chosen else pytest.mark.release)
        for start, chosen in {(): NEWEST_WITH_RUN, ("--snapshot", "latest"): OLDEST}.items()
        for release in RELEASES
    ],
)
def test_run_resumes_with_all_of_its_state(release, readings, start, tmp_path):
    """The replay computes momentum and inner state anew, so it matches only if they were loaded."""
    run = copy_of(release, "finished", tmp_path)
    resume = ("run", "--resume", "--run-dir", run, "--global-steps", 32, *start)
    TODAY.run("diloco_fleet.cli", *resume, folder=tmp_path)
    assert stored.read_export(run)["metadata"]["global_step"] == 32
    assert stored.replay_hash(TODAY, run) != readings["replay"]["finished"]
    stats = json.loads(output_of("tape", "stats", run, "--json"))
    assert stats["recoveries"]["checkpoint"] == (2 if start else 1), "learner-1 has none of its own"
