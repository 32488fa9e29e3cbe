"""The caretaker does its chores against a fake API that enforces the chart's Role."""

import contextlib
import copy
import json
import logging
from datetime import UTC, datetime, timedelta

import pytest

from decoupled_diloco.security.certificates import KeyPair, check_pair, why_refused
from k8s.chart.files import caretaker
from tests.support.deploy.chart import install_notes, render
from tests.support.deploy.chart_values import (
    CASES,
    CERT_MANAGER,
    DATACENTER,
    HUB,
    JOINED,
    WITHOUT_CARETAKER,
)
from tests.support.deploy.manifests import containers, environment, find, matches, of_kind, pods
from tests.support.deploy.namespace import STALE_CACHE, Namespace

pytestmark = pytest.mark.integration

JOB = "batch.kubernetes.io/controller-uid"
COUNTS = [f"batch.kubernetes.io/job-index-{x}failure-count" for x in ("", "ignored-")]
DISRUPTED = {"conditions": [{"type": "DisruptionTarget", "status": "True"}]}
CLAIM = "persistentvolumeclaims/checkpoints-learner-0"
MERGING = {"global_step": 5, "state": "running", "health": {"state": "degraded"}}


class Release(Namespace):
    """A namespace whose caretaker works only when a test asks."""

    def apply(self, release):
        super().apply(release)
        [container] = containers(release, "caretaker")
        self._chores = caretaker.chores_of(caretaker.Api(), environment(container))

    def work(self):
        """Does each chore once."""
        for chore, _ in self._chores:
            chore()

    def place(self, *given):
        """Adds pods, and returns the first."""
        added = [self.add(f"pods/{x['metadata']['name']}", copy.deepcopy(x)) for x in given]
        return added[0]


@pytest.fixture
def install(tmp_path, monkeypatch, caplog):
    """Installs a release. No request of its caretaker may fail."""
    monkeypatch.setattr(caretaker, "_ACCOUNT", tmp_path)
    monkeypatch.setattr(caretaker, "leader_status", lambda: MERGING)
    with contextlib.ExitStack() as stack:

        def install(**values):
            release = Release(render(**values))
            for index in range(2):
                release.add(f"persistentvolumeclaims/state-synchronizer-{index}", {})
            for name, value in stack.enter_context(release.served(tmp_path)).items():
                monkeypatch.setenv(name, value)
            return release

        yield install
    records = caplog.get_records("call")
    assert not [x for x in records if x.levelno >= logging.WARNING and "failed" in x.getMessage()]


def at(seconds):
    """The time so many seconds from now."""
    return f"{datetime.now(UTC) + timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%SZ}"


def labels(component):
    return {
        "app.kubernetes.io/part-of": "decoupled-diloco",
        "app.kubernetes.io/component": component,
    }


def pod(name="a-0", *, code=None, reason="Error", minutes=1, status=None, node="one", **metadata):
    """A pod of the Job that its name begins with, after three failures of each kind."""
    times = {"startedAt": "2026-01-01T00:00:00Z", "finishedAt": f"2026-01-01T00:{minutes:02}:00Z"}
    state = {} if code is None else {"terminated": {"exitCode": code, "reason": reason, **times}}
    usual = {
        "name": name,
        "labels": labels("learner") | {JOB: name[0]},
        "annotations": dict.fromkeys(COUNTS, "3"),
        "finalizers": ["batch.kubernetes.io/job-tracking"],
    }
    claim = {"claimName": f"checkpoints-learner-{'ab'.index(name[0])}"}
    spec = {"nodeName": node, "volumes": [{"name": "own", "persistentVolumeClaim": claim}]}
    phase = "Running" if code is None else "Failed"
    status = {"phase": phase, "containerStatuses": [{"state": state}], **(status or {})}
    return {"metadata": usual | metadata, "spec": spec, "status": status}


def server(name, node="one", *, has_tls=True, age_s=3600, revision="old", **status):
    """A pod of a StatefulSet. Without a node, the scheduler has found none."""
    owner = name.partition("-")[0]
    own = labels(owner) | {"controller-revision-hash": f"{owner}-{revision}"}
    scheduled = {"type": "PodScheduled", "status": str(bool(node))}
    return {
        "metadata": {"name": name, "labels": own, "creationTimestamp": at(-age_s)},
        "spec": {"nodeName": node, "volumes": [{"name": "tls" if has_tls else "tmp"}]},
        "status": {"phase": "Running" if node else "Pending", "conditions": [scheduled], **status},
    }


# -- killed pods -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("lost", "is_cleared"),
    [
        pytest.param(pod(deletionTimestamp="2999-01-01T00:00:00Z"), True, id="deleted"),
        pytest.param(pod(code=137, status=DISRUPTED | {"reason": "Evicted"}), True, id="evicted"),
        pytest.param(pod(code=137), True, id="SIGKILL"),
        pytest.param(pod(code=143), True, id="SIGTERM"),
        pytest.param(pod(code=1, minutes=10), True, id="crash after ten minutes"),
        pytest.param(pod(), False, id="running"),
        pytest.param(pod(code=1, minutes=9), False, id="crash"),
        pytest.param(pod(code=75), False, id="temporary failure"),
        pytest.param(pod(code=137, reason="OOMKilled"), False, id="out of memory"),
        pytest.param(pod(code=143, status={"reason": "Evicted"}), False, id="full scratch space"),
        pytest.param(pod(code=128, reason="StartError", minutes=59), False, id="never started"),
        pytest.param(pod(code=137, finalizers=[]), False, id="replaced long ago"),
    ],
)
def test_only_a_blameless_loss_clears_the_backoff_of_its_island(install, lost, is_cleared):
    release = install()
    everybody = [release.place(x) for x in (lost, pod("a-1"), pod("b-0", code=1))]
    release.work()
    island = "0" if is_cleared else "3"
    counts = [{*x["metadata"]["annotations"].values()} for x in everybody]
    assert counts == [{island}, {island}, {"3"}]
    before = release.num_writes
    release.work()
    assert release.num_writes == before


@pytest.mark.parametrize(
    ("state", "code", "reason", "is_replaced"),
    [
        ({"waiting": {"reason": "CrashLoopBackOff"}}, 137, "Error", True),
        ({"waiting": {"reason": "CrashLoopBackOff"}}, 137, "OOMKilled", False),
        ({"waiting": {"reason": "CrashLoopBackOff"}}, 64, "Error", False),
        ({"running": {}}, 137, "Error", False),
    ],
)
def test_a_server_is_replaced_only_if_it_waits_after_a_kill(
    install, state, code, reason, is_replaced
):
    container = {"state": state, "lastState": {"terminated": {"exitCode": code, "reason": reason}}}
    release = install()
    redis = release.place(server("redis-0", containerStatuses=[container]))
    release.work()
    assert ("deletionTimestamp" in redis["metadata"]) is is_replaced


# -- lost nodes --------------------------------------------------------------------------------


def evicted(reason="DeletionByTaintManager", *, unready_s=-20, grace_s=600, **changes):
    """A learner that was evicted just now. It became unready so many seconds after that."""
    ready = {"status": str(unready_s is None), "lastTransitionTime": at(unready_s or -900)}
    eviction = {"status": "True", "reason": reason, "lastTransitionTime": at(0)}
    conditions = [{"type": "Ready", **ready}, {"type": "DisruptionTarget", **eviction}]
    return pod(status={"conditions": conditions}, deletionTimestamp=at(grace_s), **changes)


def pending(obstacle=""):
    """The next pod of that learner. Without an obstacle, it has a node."""
    scheduled = {"type": "PodScheduled", "status": str(not obstacle), "message": obstacle}
    status = {"phase": "Pending", "conditions": [scheduled]}
    return pod("a-next", status=status, node="" if obstacle else "two")


def refuse_attachment(release, waiting):
    event = {"reason": "FailedAttachVolume", "involvedObject.uid": waiting["metadata"]["uid"]}
    release.add("events/attach", event)


ELSEWHERE = "0/2 nodes are available: 1 node(s) didn't match PersistentVolume's node affinity."


@pytest.mark.parametrize(
    ("changes", "is_removed"),
    [
        pytest.param({}, True, id="unreachable node"),
        pytest.param({"reason": "DeletionByPodGC", "code": 137}, True, id="deleted node"),
        pytest.param({"unready_s": 120, "grace_s": -20}, True, id="lost while it was ending"),
        pytest.param({"reason": "EvictionByEvictionAPI", "grace_s": -20}, False, id="slow to end"),
        pytest.param({"reason": "EvictionByEvictionAPI"}, False, id="drained"),
        pytest.param({"unready_s": None}, False, id="tainted node that works"),
        pytest.param({"unready_s": 120}, False, id="long last checkpoint"),
        pytest.param({"grace_s": -20, "code": 143}, False, id="ended"),
    ],
)
def test_a_pod_is_removed_only_if_its_node_will_not_confirm_its_end(install, changes, is_removed):
    release = install()
    release.place(evicted(**changes))
    release.work()
    assert ("pods/a-0" not in release.resources) is is_removed
    assert "deletionTimestamp" not in release.resources[CLAIM]["metadata"]


def test_a_synchronizer_on_a_lost_node_is_left_to_kubernetes(install):
    release = install()
    lost = evicted(labels=labels("synchronizer"), finalizers=[])
    release.place(lost)
    release.work()
    assert "pods/a-0" in release.resources


@pytest.mark.parametrize(
    "obstacle",
    [ELSEWHERE, "1 node(s) had volume node affinity conflict", ""],
    ids=["local volume", "older scheduler", "attached volume"],
)
def test_a_claim_that_is_stuck_on_a_lost_node_is_exchanged(install, obstacle):
    release = install(storageClass="fast")
    old, other = (copy.deepcopy(release.resources[CLAIM[:-1] + x]) for x in "01")
    release.place(evicted(), pod("a-ended", code=1, finalizers=[]), pod("b-0"))
    release.work()
    refuse_attachment(release, release.place(pending(obstacle)))
    release.work()
    assert CLAIM not in release.resources
    # A pod that had a node held the claim too. Its Job makes another.
    assert ("pods/a-next" in release.resources) == bool(obstacle)
    release.place(pending(ELSEWHERE))
    for _ in range(2):
        release.work()
    new = release.resources[CLAIM]
    assert new["metadata"]["uid"] != old["metadata"]["uid"]
    assert "deletionTimestamp" not in new["metadata"]
    assert new["spec"] == old["spec"]
    for field in ("labels", "annotations"):
        assert old["metadata"][field].items() < new["metadata"][field].items()
    assert new["metadata"]["annotations"]["meta.helm.sh/release-name"] == "run"
    assert release.resources[CLAIM[:-1] + "1"] == other
    assert "pods/b-0" in release.resources


@pytest.mark.parametrize(
    "history",
    [
        pytest.param([evicted(), pending("2 Insufficient nvidia.com/gpu")], id="no spare node"),
        pytest.param([evicted(), pending()], id="pulling its image"),
        pytest.param([pending(ELSEWHERE)], id="drained node"),
        pytest.param([evicted(), pod("a-next"), pending(ELSEWHERE)], id="drained after a rescue"),
    ],
)
def test_checkpoints_are_kept_unless_a_lost_nodes_volume_is_in_the_way(install, history):
    release = install()
    before = copy.deepcopy(release.resources[CLAIM])
    for each in history:
        release.place(each)
        release.work()
    assert release.resources[CLAIM] == before


def test_the_pods_that_the_caretaker_frees_leave_an_unreachable_node_early():
    def patience(resources):
        return {
            x.labels[0]["app.kubernetes.io/component"]: rule["tolerationSeconds"]
            for x in pods(resources)
            for rule in x.spec.get("tolerations", [])
            if rule["key"] == "node.kubernetes.io/unreachable"
        }

    assert patience(render(**CASES["islands"])) == dict.fromkeys(caretaker._MOVABLE, 20)
    assert patience(render(**WITHOUT_CARETAKER)) == {}


# -- servers -----------------------------------------------------------------------------------


def repels(synchronizer):
    """Whether the scheduler keeps a new synchronizer off this one's node."""
    spec = find(render(), "StatefulSet", "synchronizer")["spec"]["template"]["spec"]
    [term] = spec["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert term["topologyKey"] == "kubernetes.io/hostname"
    return matches(term["labelSelector"], synchronizer["metadata"]["labels"])


@pytest.mark.parametrize("node", ["one", "two", ""])
def test_synchronizers_repel_each_other_once_they_have_run_on_two_nodes(install, node):
    release = install()
    both = release.place(server("synchronizer-0")), release.place(server("synchronizer-1", node))
    release.work()
    assert [*map(repels, both)] == [node == "two"] * 2


@pytest.mark.parametrize(
    ("status", "age_s", "may_share"),
    [
        (MERGING, 600, False),
        (None, 5, False),
        (None, 60, True),
        (MERGING | {"health": {"state": "stalled"}}, 60, True),
    ],
)
def test_a_drained_synchronizer_waits_for_a_node_only_while_the_run_merges(
    install, monkeypatch, status, age_s, may_share
):
    release = install()
    survivor = release.place(server("synchronizer-0"), server("synchronizer-1", "two"))
    release.work()
    release.place(server("synchronizer-1", "", age_s=age_s))
    monkeypatch.setattr(caretaker, "leader_status", lambda: status)
    for _ in range(2):
        release.work()
    assert repels(survivor) is not may_share


def test_plaintext_servers_restart_once_their_update_to_tls_has_begun(install):
    release = install()
    names = ("synchronizer-0", "synchronizer-1", "redis-0")
    release.place(*(server(x, has_tls=False) for x in names))

    def ending():
        release.work()
        return [
            x for x in names if "deletionTimestamp" in release.resources[f"pods/{x}"]["metadata"]
        ]

    assert ending() == []
    release.place(server("synchronizer-1", age_s=1, revision="new"))
    assert ending() == ["synchronizer-0"]


@pytest.mark.parametrize(
    ("old", "new", "is_replaced"),
    [
        pytest.param({"phase": "Pending"}, {}, True, id="a mistyped image is mended"),
        pytest.param({}, {"phase": "Pending"}, False, id="the new image is mistyped"),
        pytest.param({"phase": "Pending"}, {"revision": "old"}, False, id="no update"),
        pytest.param({"has_tls": False}, {"has_tls": False}, False, id="plaintext stays"),
    ],
)
def test_a_server_that_never_started_does_not_hold_up_an_update(install, old, new, is_replaced):
    release = install()
    first = release.place(server("synchronizer-0", **old))
    second = release.place(server("synchronizer-1", **{"age_s": 1, "revision": "new"} | new))
    release.work()
    assert ["deletionTimestamp" in x["metadata"] for x in (first, second)] == [is_replaced, False]


# -- secrets -----------------------------------------------------------------------------------


def secrets_of(release):
    names = (x.removeprefix("secrets/") for x in release.resources if x.startswith("secrets/"))
    return {name: release.files(name) for name in names}


def test_every_process_gets_a_certificate_for_its_identity_and_its_names(install):
    release = install(synchronizer={"shards": 2}, relay={"enabled": True})
    release.work()
    secrets, found = secrets_of(release), {}
    authority = secrets.pop("authority")["ca.crt"]
    assert len({*secrets.pop("synchronizer").values()}) == 3
    for files in secrets.values():
        assert files["ca.crt"] == authority
        for stem in (x.removesuffix(".key") for x in files if x.endswith(".key")):
            pair = KeyPair(files[f"{stem}.crt"], files[f"{stem}.key"])
            assert (
                why_refused(pair.cert, authority, now=datetime.now(UTC) + timedelta(3000)) is None
            )
            certificate = check_pair(pair, "", "")
            found[certificate.owner.removeprefix("spiffe://diloco/")] = {*certificate.hosts}
    local = {"localhost", "127.0.0.1"}
    for name in ("synchronizer-0", "synchronizer-1"):
        assert found.pop(f"synchronizer/{name}") == {name, *local}
        shards = {f"{name}-shard-{x}.{name}-shard" for x in range(2)}
        assert found.pop(f"synchronizer/{name}-shard") == shards
    assert found.pop("an unnamed peer") == {"redis", "redis-0", "redis-1", "redis-2", *local}
    assert found.pop("relay/local") == {"relay-local-0"}
    clients = ("learner/local-0", "learner/local-1", "viewer/evaluator", "operator/operator")
    assert found == {x: set() for x in clients}


def test_another_rendering_changes_no_secret_that_is_in_use(install):
    release = install()
    release.resources["secrets/synchronizer"]["data"] = {"key": "bWluZQ=="}
    release.work()
    before = secrets_of(release)
    assert before["synchronizer"]["key"] == b"mine"
    release.apply(render(image="train:2", learners=3))
    release.work()
    after = secrets_of(release)
    assert after["local-learners-tls"].pop("local-2.crt")
    assert after["local-learners-tls"].pop("local-2.key")
    assert after == before


def test_a_certificate_is_issued_again_for_new_names_or_a_new_authority(install):
    release = install(synchronizer={"shards": 2})

    def changed():
        before = secrets_of(release)
        release.work()
        return {name for name, files in secrets_of(release).items() if files != before[name]}

    everything = changed()
    release.apply(render(synchronizer={"shards": 3}))
    assert changed() == {"synchronizer-0-shard-tls", "synchronizer-1-shard-tls"}
    del release.resources["secrets/authority"]["data"]
    assert changed() == everything - {"synchronizer"}


def test_without_the_caretaker_the_chart_needs_no_role_and_draws_the_passwords():
    alone = render(**WITHOUT_CARETAKER)
    assert not of_kind(alone, "Role", "RoleBinding")
    assert (*find(alone, "Secret", "synchronizer")["data"],) == tuple(caretaker._SECRET_KEYS)
    assert "caretaker" not in json.dumps(alone)
    assert "caretaker.enabled=true" in install_notes(**WITHOUT_CARETAKER)
    assert "caretaker.enabled=true" not in install_notes()


# -- the run and the Role ----------------------------------------------------------------------


def test_the_record_names_the_first_settings_and_the_script_that_trained_last(install):
    release = install()

    def observe(script, *statuses):
        recorder = caretaker.RunRecorder(caretaker.Api(), {"script": script, "settings": script})
        for step, state in statuses:
            recorder.record({"global_step": step, "state": state})
        claims = (release.resources[f"persistentvolumeclaims/state-synchronizer-{x}"] for x in "01")
        [text] = {
            x["metadata"].get("annotations", {}).get("decoupled-diloco/run", "{}") for x in claims
        }
        return tuple(json.loads(text).values())

    assert observe("broken", (0, "running")) == ()
    assert observe("first", (5, "running")) == ("first", "first", False)
    assert observe("second", (5, "running"), (9, "complete")) == ("second", "first", True)
    assert observe("third", (9, "starting"), (9, "complete")) == ("second", "first", True)


def test_a_pod_that_changes_after_the_listing_is_tended_at_once(install):
    release = install()
    lost = release.place(evicted())
    release.changes = [{"type": "MODIFIED", "object": copy.deepcopy(lost)}]
    del lost["metadata"]["deletionTimestamp"]
    release.work()
    assert "pods/a-0" not in release.resources


def test_a_watch_that_the_server_ends_with_an_error_is_a_failure(install):
    release = install()
    release.changes = [STALE_CACHE]
    with pytest.raises(OSError, match="Too large resource version"):
        release.work()


def test_the_chores_use_every_right_of_the_role(install):
    release = install()
    release.place(evicted())
    release.work()
    refuse_attachment(release, release.place(pending()))
    release.work()
    release.place(pending(ELSEWHERE))
    release.work()
    [role] = of_kind(render(), "Role")
    granted = {(verb, *x["resources"]) for x in role["rules"] for verb in x["verbs"]}
    assert (release.used, release.forbidden) == (granted, [])


def test_only_the_caretaker_has_a_token_and_it_may_touch_only_its_own_secrets_and_claims():
    def rights(**values):
        resources = render(**values)
        holders = [x.name for x in pods(resources) if x.spec["automountServiceAccountToken"]]
        assert holders == ["Deployment/caretaker"]
        [role] = of_kind(resources, "Role")
        return {x for rule in role["rules"] for x in rule.get("resourceNames", rule["resources"])}

    learners = {"pods", "events", "checkpoints-learner-0", "checkpoints-learner-1"}
    stores = {"pods", "state-synchronizer-0", "state-synchronizer-1"}
    members = ("synchronizer-0", "synchronizer-1", "redis", "evaluator", "operator")
    hub = {*stores, "synchronizer", "authority", *(f"{x}-tls" for x in members)}
    assert rights() == hub | learners | {"local-learners-tls"}
    assert rights(**JOINED, **HUB) == hub
    assert rights(**JOINED, **DATACENTER) == learners
    assert rights(**CERT_MANAGER, existingSecret="mine") == stores | learners
    assert rights(**JOINED, **DATACENTER, checkpoints={"enabled": False}) == {"pods"}
