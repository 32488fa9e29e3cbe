"""``min_nodes`` configures torchrun, and decides when a node starts it again."""

import pytest
from torch.distributed.run import config_from_args, parse_args

from decoupled_diloco.errors import UsageError
from decoupled_diloco.values.nodes import NODES_LABEL, describe_shrinkage
from learner_client.config.settings import LearnerSettings
from learner_client.launcher import elastic
from learner_client.launcher.elastic import ElasticNode
from learner_client.launcher.output import has_lost_rendezvous

POD = {"PET_NNODES": "12", "PET_NODE_RANK": "0", "PET_MASTER_ADDR": "job-0.learner"}
RENDEZVOUS = "torch.distributed.elastic.rendezvous.api.Rendezvous"


def node_with(variables=None, **settings):
    settings = {"command": "torchrun train.py", "min_nodes": 2} | settings
    return ElasticNode(LearnerSettings(**settings), POD | (variables or {}))


def test_torchrun_meets_on_the_first_node_and_keeps_the_order_of_the_nodes(monkeypatch):
    configs = []
    for index in range(12):
        given = {"PET_NODE_RANK": str(index), "PET_RDZV_CONF": "last_call_timeout=5"}
        given |= {"PET_MAX_RESTARTS": "3"}
        for name, value in (POD | given | node_with(given).variables).items():
            monkeypatch.setenv(name, value)
        configs.append(config_from_args(parse_args(["train.py"]))[0])
    for index, config in enumerate(configs):
        assert (config.min_nodes, config.max_nodes, config.max_restarts) == (2, 12, 0)
        assert (config.rdzv_backend, config.rdzv_endpoint) == ("c10d", "job-0.learner:29500")
        assert config.rdzv_configs["last_call_timeout"] == "5"
        assert config.rdzv_configs["is_host"] == ("0" if index else "1")
    names = [x.local_addr for x in configs]
    assert names == sorted(set(names))
    assert names[0] == "job-0.learner"


@pytest.mark.parametrize(
    ("variables", "settings", "remedy"),
    [
        ({"PET_NNODES": ""}, {}, "set PET_NNODES to their full number"),
        ({"PET_NNODES": "1:4"}, {}, "set PET_NNODES to their full number"),
        ({"PET_NODE_RANK": "12"}, {}, "node '12' of '12'"),
        ({"PET_MASTER_ADDR": ""}, {}, "PET_MASTER_ADDR to the name of node 0"),
        ({"PET_MASTER_PORT": "http"}, {}, "port 'http'"),
        ({"PET_MASTER_PORT": "70000"}, {}, "70000"),
        ({}, {"min_nodes": 13}, "PET_NNODES is only 12"),
        ({}, {"command": ""}, "torchrun train.py"),
        ({}, {"command": "torchrun --nnodes=2 a.py"}, "leave --nnodes out"),
        ({}, {"command": "sh -c 'torchrun --max_restarts 3 a.py'"}, "leave --max_restarts out"),
        ({}, {"command": "torchrun --rdzv-backend c10d a.py"}, "leave --rdzv-backend out"),
    ],
)
def test_settings_that_cannot_work_are_refused_with_the_remedy(variables, settings, remedy):
    with pytest.raises(UsageError, match=remedy):
        node_with(variables, **settings)


def test_a_script_may_have_flags_that_resemble_those_of_torchrun():
    assert node_with(command="torchrun a.py --standalone-eval --local-address x").is_first


def test_only_an_interrupted_node_restarts():
    codes = 0, 1, 64, 65, 70, 74, 75, 80, 137, 143
    assert [x for x in codes if node_with().should_restart(x, has_trained=True)] == [75, 143]


FAILURES = ((1, 9), (75, 9), (137, 9), (1, 9), (1, 9000), (1, 9), (0, 9))
LOSSES = (*[(None, 20)] * 4, (None, 9000), (None, 20), (0, 9))


@pytest.mark.parametrize(
    ("place", "ends", "expected"),
    [
        (("1", 2), FAILURES, [60, 120, 240, 60]),
        (("1", 2), LOSSES, [10, 40, 100]),
        (("0", 2), FAILURES, []),
        (("1", 12), FAILURES, []),
    ],
    ids=["ranks fail", "launcher dies", "first node", "needed node"],
)
def test_a_node_that_keeps_failing_stays_away_ever_longer(
    place, ends, expected, tmp_path, monkeypatch
):
    rank, min_nodes = place
    runs, pauses = [], []
    monkeypatch.setattr(elastic, "time", lambda: sum(runs) + sum(pauses))
    monkeypatch.setattr(elastic, "sleep", pauses.append)
    for code, lasted_s in ends:
        node = node_with({"PET_NODE_RANK": rank}, min_nodes=min_nodes, checkpoints=tmp_path)
        node.wait_out_failures()
        node.record_start()
        runs.append(lasted_s)
        if code is not None:
            node.record_end(code, lasted_s=lasted_s)
    assert pauses == expected
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("given", "seconds"), [("", 5), ("last_call_timeout=90", 90)])
def test_an_interrupted_island_waits_only_briefly_for_the_lost_node(given, seconds):
    node = node_with({"PET_RDZV_CONF": given})
    assert all(node.should_restart(75, has_trained=True) for _ in range(2))
    options = sorted(node.variables["PET_RDZV_CONF"].split(","))
    assert options == ["is_host=1", f"last_call_timeout={seconds}"]


def test_a_node_gives_up_once_it_has_not_trained_for_the_join_timeout(monkeypatch):
    now = 0.0
    monkeypatch.setattr(elastic, "monotonic", lambda: now)
    node = node_with(join_timeout_s=100.0)
    decisions = []
    for seconds, has_trained in ((90, False), (5000, True), (90, False), (20, False)):
        now += seconds
        decisions.append(node.should_restart(75, has_trained=has_trained))
    assert decisions == [True, True, True, False]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (f"{RENDEZVOUS}ClosedError", True),
        (f"{RENDEZVOUS}TimeoutError", True),
        (f"{RENDEZVOUS}ConnectionError: The connection to the C10d store has failed.", True),
        ("torch.distributed.DistStoreError: wait timeout after 60000ms", True),
        ("AttributeError: 'NoneType' object has no attribute 'is_failed'", True),
        ("has failed to shutdown due to an error of type RendezvousConnectionError.", False),
        ("torch.distributed.elastic.multiprocessing.errors.ChildFailedError: ", False),
    ],
)
def test_the_end_of_the_rendezvous_is_told_from_the_failure_of_a_rank(line, expected):
    assert has_lost_rendezvous(f"Traceback (most recent call last):\n{line}\n") is expected


@pytest.mark.parametrize("size", ["4/4", "10/9", "", "three/four", "1/" + "9" * 20])
def test_the_leader_warns_only_of_an_island_that_lacks_nodes(size):
    assert not describe_shrinkage({NODES_LABEL: size})
    assert "9 of 10 nodes" in describe_shrinkage({NODES_LABEL: "9/10"})
