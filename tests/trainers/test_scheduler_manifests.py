"""The manifests for KubeRay and Kubeflow Trainer fit their schemas, and leave time to save."""

import importlib.metadata
from typing import Literal

import kubernetes_validate
import pydantic
import pytest
import yaml
from kubeflow_trainer_api import models
from pydantic.alias_generators import to_camel

from decoupled_diloco import errors
from decoupled_diloco.config.loading import load_settings
from learner_client.config.settings import LearnerSettings
from tests.trainers.launched import EXAMPLES

pytestmark = pytest.mark.release

NOTICE_S = 6
"""Ray looks for preempted nodes every 5 s, and a worker for its result every second."""


class Fields(pydantic.BaseModel, extra="forbid", strict=True, alias_generator=to_camel):
    """KubeRay has no package with its schema, so these restate the parts of ray.io/v1 in use.

    They follow the API reference of KubeRay 1.6.2, which is generated like its CRD.
    """


class HeadGroup(Fields):
    ray_start_params: dict[str, str]
    template: dict


class WorkerGroup(HeadGroup):
    group_name: str
    replicas: int
    min_replicas: int
    max_replicas: int


class RayCluster(Fields):
    ray_version: str
    auth_options: dict[Literal["mode"], Literal["token", "disabled"]]
    head_group_spec: HeadGroup
    worker_group_specs: list[WorkerGroup]


class RayJobSpec(Fields):
    entrypoint: str
    runtime_env: str = pydantic.Field(alias="runtimeEnvYAML")
    backoff_limit: int
    shutdown_after_job_finishes: bool
    ray_cluster_spec: RayCluster


class RayJob(Fields):
    api_version: Literal["ray.io/v1"]
    kind: Literal["RayJob"]
    metadata: dict
    spec: RayJobSpec


def manifest(name: str) -> dict:
    return yaml.safe_load((EXAMPLES / name).read_text())


def assert_valid(api_version: str, kind: str, template: dict) -> None:
    resource = template | {"apiVersion": api_version, "kind": kind, "metadata": {"name": "a"}}
    newest = kubernetes_validate.utils.all_versions()[-1]
    kubernetes_validate.validate(resource, newest, strict=True)


def variables_of(container: dict) -> dict[str, str]:
    return {x["name"]: x["value"] for x in container["env"]}


def stop_timeout_in(variables: dict[str, str]) -> float:
    """Also refuses unknown and invalid settings."""
    return load_settings(LearnerSettings, flags={}, environ=variables).value.stop_timeout_s


def test_the_ray_job_is_valid_and_its_nodes_outlast_a_save():
    job = RayJob.model_validate(manifest("kuberay/site.yaml")).spec
    cluster = job.ray_cluster_spec
    [workers] = cluster.worker_group_specs
    for group in (cluster.head_group_spec, workers):
        assert_valid("v1", "Pod", group.template)
    assert 0 <= workers.min_replicas <= workers.replicas <= workers.max_replicas
    assert cluster.ray_version == importlib.metadata.version("ray")
    variables = yaml.safe_load(job.runtime_env)["env_vars"]
    for pod in (cluster.head_group_spec.template["spec"], workers.template["spec"]):
        drain_s = int(variables_of(pod["containers"][0])["RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"])
        assert (
            stop_timeout_in(variables) + NOTICE_S < drain_s < pod["terminationGracePeriodSeconds"]
        )
    assert stop_timeout_in(variables) < int(variables["RAY_JOB_STOP_WAIT_TIME_S"])


@pytest.mark.parametrize("name", ["runtime", "island"])
def test_kubeflow_knows_every_field(name):
    """Its models check types, and drop the fields that they do not know."""
    resource = manifest(f"kubeflow/{name}.yaml")
    model = getattr(models, f"TrainerV1alpha1{resource['kind']}")
    assert model.from_dict(resource).to_dict() == resource


def test_the_kubeflow_runtime_has_the_failure_policy_of_our_own_jobs():
    runtime, island = manifest("kubeflow/runtime.yaml"), manifest("kubeflow/island.yaml")["spec"]
    assert island["runtimeRef"] == {"name": runtime["metadata"]["name"], "kind": runtime["kind"]}
    [node] = runtime["spec"]["template"]["spec"]["replicatedJobs"]
    assert_valid("batch/v1", "Job", node["template"])
    job = node["template"]["spec"]
    disrupted, hopeless, retried = job["podFailurePolicy"]["rules"]
    condition = {"type": "DisruptionTarget", "status": "True"}
    assert disrupted == {"action": "Ignore", "onPodConditions": [condition]}
    codes = [errors.EXIT_USAGE, errors.EXIT_INCOMPATIBLE, errors.EXIT_TOLD_TO_LEAVE]
    assert hopeless == {"action": "FailJob", "onExitCodes": {"operator": "In", "values": codes}}
    codes = [errors.EXIT_RETRY, errors.EXIT_TERMINATED]
    assert retried == {"action": "Ignore", "onExitCodes": {"operator": "In", "values": codes}}
    assert (job["podReplacementPolicy"], job["backoffLimit"]) == ("Failed", 50)
    pod = job["template"]["spec"]
    assert pod["restartPolicy"] == "Never"  # Kubernetes refuses the policy with any other.
    variables = variables_of(pod["containers"][0]) | variables_of(island["trainer"])
    assert stop_timeout_in(variables) < pod["terminationGracePeriodSeconds"]
