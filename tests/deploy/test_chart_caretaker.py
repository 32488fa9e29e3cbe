"""The caretaker clears the back-off after kills only, keeps secrets, and records the run."""

from __future__ import annotations

import json

import pytest

from k8s.chart.files import caretaker
from tests.support.deploy.chart import IMAGE, install_notes, render, render_text
from tests.support.deploy.manifests import find, of_kind, pods

JOB = "batch.kubernetes.io/controller-uid"
COUNTS = [f"batch.kubernetes.io/job-index-{x}failure-count" for x in ("", "ignored-")]
DISRUPTED = {"conditions": [{"type": "DisruptionTarget", "status": "True"}]}


class FakeApi:
    """Holds resources by path."""

    def __init__(self, resources):
        self.resources, self.num_patches = resources, 0

    def get(self, path, labelSelector=""):
        if not labelSelector:
            return self.resources[path]
        job = labelSelector.removeprefix(f"{JOB}=")
        return {"items": [x for x in self.watch(path) if x["metadata"]["labels"][JOB] == job]}

    def watch(self, _path, **_query):
        return list(self.resources.values())

    def delete(self, path, uid):
        assert self.resources.pop(path)["metadata"]["uid"] == uid

    def patch(self, path, change):
        self.num_patches += 1
        resource = self.resources[path]
        resource.setdefault("data", {}).update(change.get("data", {}))
        if annotations := change["metadata"].get("annotations"):
            resource["metadata"].setdefault("annotations", {}).update(annotations)


def pod(name="a-0", *, code=None, reason="Error", minutes=1, status=None, **metadata):
    """A pod of the Job that its name begins with, after three failures of each kind."""
    times = {"startedAt": "2026-01-01T00:00:00Z", "finishedAt": f"2026-01-01T00:{minutes:02}:00Z"}
    state = {} if code is None else {"terminated": {"exitCode": code, "reason": reason, **times}}
    usual = {
        "name": name,
        "labels": {JOB: name[0]},
        "annotations": dict.fromkeys(COUNTS, "3"),
        "finalizers": ["batch.kubernetes.io/job-tracking"],
    }
    status = {"containerStatuses": [{"state": state}], **(status or {})}
    return {"metadata": usual | metadata, "status": status}


@pytest.mark.parametrize(
    ("lost", "is_cleared"),
    [
        pytest.param(pod(deletionTimestamp="now"), True, id="deleted"),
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
def test_only_a_blameless_loss_clears_the_backoff_of_its_island(lost, is_cleared):
    everybody = [lost, pod("a-1"), pod("b-0", code=1)]
    api = FakeApi({f"pods/{x['metadata']['name']}": x for x in everybody})
    caretaker.clear_backoffs(api)
    caretaker.clear_backoffs(api)
    island = "0" if is_cleared else "3"
    counts = [{*x["metadata"]["annotations"].values()} for x in everybody]
    assert counts == [{island}, {island}, {"3"}]
    assert api.num_patches == 2 * is_cleared


@pytest.mark.parametrize(
    ("state", "code", "reason", "is_replaced"),
    [
        ({"waiting": {"reason": "CrashLoopBackOff"}}, 137, "Error", True),
        ({"waiting": {"reason": "CrashLoopBackOff"}}, 137, "OOMKilled", False),
        ({"waiting": {"reason": "CrashLoopBackOff"}}, 64, "Error", False),
        ({"running": {}}, 137, "Error", False),
    ],
)
def test_a_server_is_replaced_only_if_it_waits_after_a_kill(state, code, reason, is_replaced):
    container = {"state": state, "lastState": {"terminated": {"exitCode": code, "reason": reason}}}
    server = {"metadata": {"name": "s", "uid": "1"}, "status": {"containerStatuses": [container]}}
    api = FakeApi({"pods/s": server})
    caretaker.clear_backoffs(api)
    assert ("pods/s" not in api.resources) is is_replaced


def test_a_secret_gets_only_its_missing_keys_and_only_once():
    secret = {"metadata": {"resourceVersion": "1"}, "data": {"key": "mine"}}
    api = FakeApi({"secrets/synchronizer": secret})
    for _ in range(2):
        caretaker.fill_secret(api, "synchronizer")
    assert (secret["data"]["key"], api.num_patches) == ("mine", 1)
    assert len({*secret["data"].values()}) == 3


def test_the_record_names_the_first_settings_and_the_script_that_trained_last():
    claims = {f"persistentvolumeclaims/state-synchronizer-{x}": {"metadata": {}} for x in range(2)}

    def observe(script, *statuses):
        recorder = caretaker.RunRecorder(FakeApi(claims), {"script": script, "settings": script})
        for step, state in statuses:
            recorder.record({"global_step": step, "state": state})
        [text] = {
            x["metadata"].get("annotations", {}).get("decoupled-diloco/run", "{}")
            for x in claims.values()
        }
        return tuple(json.loads(text).values())

    assert observe("broken", (0, "running")) == ()
    assert observe("first", (5, "running")) == ("first", "first", False)
    assert observe("second", (5, "running"), (9, "complete")) == ("second", "first", True)
    assert observe("third", (9, "starting"), (9, "complete")) == ("second", "first", True)


@pytest.mark.integration
def test_only_the_caretaker_has_a_token_and_its_rights_fit_its_chores():
    def rights(**values):
        resources = render(**values)
        holders = [x.name for x in pods(resources) if x.spec["automountServiceAccountToken"]]
        assert holders == ["Deployment/caretaker"]
        [role] = of_kind(resources, "Role")
        return {x["resources"][0]: (x.get("resourceNames"), x["verbs"]) for x in role["rules"]}

    of_pods = {"pods": (None, ["list", "watch", "patch", "delete"])}
    stores = ["state-synchronizer-0", "state-synchronizer-1"]
    of_hub = of_pods | {"persistentvolumeclaims": (stores, ["get", "patch"])}
    assert rights() == of_hub | {"secrets": (["synchronizer"], ["get", "patch"])}
    assert rights(existingSecret="mine") == of_hub
    site = {"role": "datacenter", "datacenters": {"local": 1}, "tls": {"mode": "secrets"}}
    assert rights(**site, hub={"addresses": ["a", "b"]}) == of_pods


@pytest.mark.integration
def test_values_that_do_not_ask_for_it_need_no_right_to_create_a_role():
    resources = render_text(json.dumps({"image": IMAGE}))
    assert not {"Role", "RoleBinding"} & {x["kind"] for x in resources}
    assert "caretaker.enabled=true" in install_notes(caretaker={"enabled": False})
    assert "caretaker.enabled=true" not in install_notes()


@pytest.mark.integration
def test_a_rendered_chart_leaves_its_secrets_to_the_caretaker():
    assert "data" not in find(render(), "Secret", "synchronizer")
    alone = render(caretaker={"enabled": False})
    assert (*find(alone, "Secret", "synchronizer")["data"],) == tuple(caretaker._SECRET_KEYS)
    assert "caretaker" not in json.dumps(alone)
