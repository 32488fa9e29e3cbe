"""The chart takes over a fleet of the kustomize manifests of 0.8.0, as k8s/README.md describes."""

import re
import shutil
from collections.abc import Iterator

import pytest

from diloco_fleet.local.settings import resolve
from tests.support.deploy import adoption
from tests.support.deploy.chart import CHART, fake_cluster, render
from tests.support.deploy.chart_values import CERT_MANAGER, CLUSTERS, DATACENTER, HUB, MONITORING
from tests.support.deploy.manifests import (
    Resource,
    build,
    environment,
    find,
    name_of,
    of_kind,
    pods,
    walk,
)

pytestmark = pytest.mark.integration

LOCAL = adoption.LOCAL_VALUES
SITES = CLUSTERS | {"run": {"data_lease_length": 8192}}
STANDBY = SITES | {
    "router": {"enabled": True, "address": "redis.hub.example.com"},
    "standby": {"datacenter": "dc-b", "address": "standby-router.example.com"},
}
LEARNER_CERTIFICATES = {
    f"Certificate/{datacenter}-{index}" for datacenter in ("dc-a", "dc-b") for index in (0, 1)
}
HUB_CERTIFICATES = LEARNER_CERTIFICATES | {f"Certificate/synchronizer-{index}" for index in (0, 1)}
RULES = {"PrometheusRule/decoupled-diloco-synchronizer", "ConfigMap/decoupled-diloco-dashboard"}
MOVES = {
    "overlays/local": (LOCAL, set()),
    "overlays/local-own-command": (
        LOCAL | {"trainer": {}, "command": "python /app/train.py"},
        set(),
    ),
    "tests/local-shards": (LOCAL | {"synchronizer": {"shards": 2}}, set()),
    "tests/tls-monitoring": (
        CERT_MANAGER | MONITORING,
        {
            *RULES,
            "PrometheusRule/decoupled-diloco-learner",
            "Certificate/learner-local-0",
            "Certificate/learner-local-1",
        },
    ),
    "overlays/hub": (SITES | HUB, HUB_CERTIFICATES),
    "overlays/dc-a": (SITES | DATACENTER, set()),
    "tests/hub-shards": (
        SITES | HUB | {"synchronizer": {"shards": 3}},
        {*HUB_CERTIFICATES, *(f"Certificate/synchronizer-{index}-shard" for index in (0, 1))},
    ),
    "tests/hub-gateway-monitoring": (
        SITES | HUB | MONITORING | {"hub": {"serviceType": "ClusterIP"}},
        LEARNER_CERTIFICATES | RULES,
    ),
    "overlays/hub-standby": (
        STANDBY | HUB,
        {
            *HUB_CERTIFICATES,
            "Certificate/synchronizer-2",
            "Service/synchronizer-2",
            "Service/redis-outside",
        },
    ),
    "overlays/dc-b-standby": (
        STANDBY | {"role": "datacenter", "datacenter": "dc-b"},
        {"Service/synchronizer-2", "Service/redis"},
    ),
}
"""For each folder, the chart's values, and the resources that the page's table says to delete."""


@pytest.fixture(scope="module", params=MOVES)
def move(
    request, manifests, tmp_path_factory
) -> tuple[list[Resource], list[Resource], list[Resource]]:
    """An overlay's resources, those of them that remain for the install, and the chart's."""
    values, by_hand = MOVES[request.param]
    old = build(manifests / request.param)
    assert by_hand <= set(map(name_of, old))
    remaining = [each for each in old if not is_deleted(each) and name_of(each) not in by_hand]
    chart = shutil.copytree(CHART, tmp_path_factory.mktemp("move") / "chart")
    fake_cluster(chart, [find(remaining, "ConfigMap", "run")])
    return old, remaining, render(chart, **values)


@pytest.fixture(scope="module")
def manifests(tmp_path_factory):
    return adoption.extract_manifests(tmp_path_factory.mktemp("released"))


def is_deleted(resource: Resource) -> bool:
    """Whether the documented commands delete a resource."""
    kind = resource["kind"].lower()
    [(label, value)] = re.findall(r"--selector (\S+)=([\w-]+)", adoption.COMMANDS)
    is_selected = resource["metadata"].get("labels", {}).get(label) == value
    return any(
        kind in kinds.split(",")
        and (is_selected if name == "$fleet" else name == own_name(resource))
        for kinds, name in re.findall(r" delete (\S+) (\S+)", adoption.COMMANDS)
    )


def own_name(resource: Resource) -> str:
    return resource["metadata"]["name"]


def claims(resources: list[Resource]) -> dict[str, object]:
    """For each claim of the hub, its mount path, its user and the paths that it holds."""
    found = {}
    for pod in pods(resources):
        [container] = pod.spec["containers"]
        names = {
            f"{volume}-{labels['statefulset.kubernetes.io/pod-name']}": volume
            for volume in pod.claims
            for labels in pod.labels
        }
        if container["name"] == "evaluator":
            [volume] = [each for each in pod.spec["volumes"] if "persistentVolumeClaim" in each]
            names[volume["persistentVolumeClaim"]["claimName"]] = volume["name"]
        words = [*environment(container).values(), *container.get("args", ())]
        for claim, volume in names.items():
            [path] = [m["mountPath"] for m in container["volumeMounts"] if m["name"] == volume]
            used = sorted(word for word in words if word.startswith(path))
            assert used, claim
            found[claim] = (path, pod.spec["securityContext"]["runAsUser"], used)
    return found


def differences(old: object, new: object, path: str) -> Iterator[str]:
    """Yields the fields of ``old`` that ``new`` lacks or changes, unless they can stay."""
    if new is None and (".metadata.labels." in path or old == "ClusterIP"):
        return
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            yield from differences(value, new.get(key), f"{path}.{key}")
    elif old != new:
        yield path


def test_the_pods_find_every_volume_and_its_files_in_the_same_place(move):
    old, _, new = move
    assert claims(new) == claims(old)
    assert bool(claims(old)) == bool(of_kind(old, "StatefulSet"))


def test_the_commands_keep_the_namespace_and_the_claims_and_end_all_pods(move):
    old, remaining, _ = move
    kept = ("Namespace", "PersistentVolumeClaim")
    assert of_kind(remaining, *kept) == of_kind(old, *kept) != []
    for policy in walk(old, "persistentVolumeClaimRetentionPolicy"):
        assert policy["whenDeleted"] == "Retain"
    assert not list(pods(remaining))


def test_the_run_keeps_its_id_and_settings(move):
    old, _, new = move
    before, after = (find(resources, "ConfigMap", "run")["data"] for resources in (old, new))
    assert before.items() <= after.items(), "the chart refuses anything else"
    before, after = (resolve({}, data, None, default_run_id="other") for data in (before, after))
    assert after.run.value.run_id == "run"
    assert (after.run.value, after.command) == (before.run.value, before.command)
    assert after.trainer.value == before.trainer.value


def test_helm_takes_over_only_resources_that_it_need_not_change(move):
    """Helm 4 refuses to change a field that kubectl has set, and Helm 3 would not remove one."""
    _, remaining, new = move
    rendered = {name_of(resource): resource for resource in new}
    for resource in remaining:
        if successor := rendered.get(name_of(resource)):
            assert list(differences(resource, successor, name_of(resource))) == []


def test_what_the_chart_does_not_take_over_is_inert_or_still_needed(move):
    _, remaining, new = move
    left = set(map(name_of, remaining)) - set(map(name_of, new))
    kinds = ("Namespace", "PriorityClass", "Gateway", "TLSRoute")
    expected = rf"({'|'.join(kinds)})/.*|ConfigMap/learner|\w+/diloco-chaos"
    assert [name for name in left if not re.fullmatch(expected, name)] == []


def test_public_secrets_are_replaced_and_certificates_keep_their_secrets(move):
    old, remaining, new = move
    assert not of_kind(remaining, "Secret")
    has_hub = "StatefulSet/redis" in map(name_of, old)
    drawn = [own_name(secret) for secret in of_kind(new, "Secret") if "data" in secret]
    assert drawn == ["synchronizer"] * has_hub

    def identities(resources: list[Resource]) -> dict[str, object]:
        specs = [certificate["spec"] for certificate in of_kind(resources, "Certificate")]
        return {spec["secretName"]: (spec.get("uris"), spec["issuerRef"]) for spec in specs}

    assert identities(new) == identities(old)


def test_the_page_has_a_row_for_every_component(manifests):
    components = {path.name for path in (manifests / "components").iterdir()} - {"chaos-nodes"}
    assert {name for name in components if f"`{name}`" not in adoption.SECTION} == set()
