"""The Helm chart passes the checks of the manifests, and obeys its values."""

import base64
import json
import re
import shlex

import pytest
from click.testing import CliRunner

from decoupled_diloco.codecs import codec_names
from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.loading import load_settings
from decoupled_diloco.errors import UsageError
from decoupled_diloco.security.certificates import load_certificate
from decoupled_diloco.settings import RunSettings
from diloco_fleet.commands.certs import command as certs
from diloco_fleet.local.settings import resolve
from learner_client.config.settings import INTEGRATIONS, EvaluatorSettings, LearnerSettings
from learner_client.train.settings import TrainSettings
from synchronizer_server.settings import ServerSettings
from tests.support.deploy.chart import (
    CHART,
    helm_template,
    install_notes,
    problems,
    render,
    render_text,
)
from tests.support.deploy.chart_values import (
    CASES,
    CERT_MANAGER,
    CLUSTERS,
    CODES,
    COMMAND,
    DATACENTER,
    EXTERNAL,
    HUB,
    JOINED,
    PLAINTEXT,
    SENTINEL,
    WITHOUT_CARETAKER,
)
from tests.support.deploy.manifests import (
    ROOT,
    containers,
    environment,
    find,
    name_of,
    of_kind,
    pods,
    walk,
)

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("case", CASES)
def test_a_release_passes_the_checks_of_the_manifests(case):
    resources = render(**CASES[case])
    assert problems(resources) == []
    assert len({name_of(x) for x in resources}) == len(resources)
    resolve({}, find(resources, "ConfigMap", "run")["data"], None, default_run_id="x")
    programs = {
        "learner": LearnerSettings, "evaluator": EvaluatorSettings,
        "synchronizer": ServerSettings, "shard": ServerSettings,
    }  # fmt: skip
    for name, settings in programs.items():
        known = {f"DILOCO_{x.name.upper()}" for x in settings_of(settings)}
        for container in containers(resources, name):
            assert {x for x in environment(container) if x.startswith("DILOCO_")} <= known


def test_the_evaluator_gets_its_command_as_one_line():
    resources = render(**COMMAND, evaluator={"command": ["python", "my evaluation.py"]})
    (evaluator,) = containers(resources, "evaluator")
    assert environment(evaluator)["DILOCO_EVALUATE_COMMAND"] == "python 'my evaluation.py'"
    # A loader's workers need shared memory, and downloads need a home with room.
    [pod] = [x for x in pods(resources) if evaluator in x.spec["containers"]]
    sizes = {x["name"]: x.get("emptyDir", {}).get("sizeLimit") for x in pod.spec["volumes"]}
    room = {x["mountPath"]: sizes[x["name"]] for x in evaluator["volumeMounts"]}
    assert (room["/dev/shm"], room[environment(evaluator)["HOME"]]) == ("1Gi", "2304Mi")
    assert problems(resources) == []


@pytest.mark.parametrize("name", INTEGRATIONS)
def test_the_integration_reaches_the_learners(name):
    [learner, _] = containers(render(command="python train.py", integration=name), "learner")
    assert environment(learner)["DILOCO_INTEGRATION"] == name


def test_every_word_of_a_command_reaches_the_script():
    words = ["python", "my train.py", '--note=it\'s "so"', "", "a,b", "$HOME", "x: #y", "ü"]
    resources = render(command=words)
    [learner, _] = containers(resources, "learner")
    assert shlex.split(environment(learner)["DILOCO_COMMAND"]) == words
    variables = find(resources, "ConfigMap", "run")["data"]
    assert resolve({}, variables, None, default_run_id="x").command == tuple(words)


@pytest.mark.parametrize("num_learners", [10, pytest.param(1000, marks=pytest.mark.release)])
def test_settings_keep_their_values_through_yaml(num_learners):
    resources = render_text(
        f"image: a:1\ncommand: python train.py\nlearners: {num_learners}\n"
        "run: {data_mode: leases, data_length: 123456789012, total_global_steps: 0, grace: no,"
        " replication: off, outer_momentum: 0, startup_wait_s: 5min, data_lease_length: 1e6}"
    )
    variables = find(resources, "ConfigMap", "run")["data"]
    assert resolve({}, variables, None, default_run_id="x").run.value == RunSettings(
        num_learners=num_learners, data_mode="leases", data_length=123456789012,
        grace=False, replication="off", outer_momentum=0.0, startup_wait_s=300.0,
        data_lease_length=10**6, total_global_steps=0,
    )  # fmt: skip


@pytest.mark.parametrize("text", ["20B", "2e10"])
def test_total_tokens_replace_the_default_length(text):
    resources = render_text(f"image: a:1\nrun: {{total_tokens: {text}}}")
    variables = find(resources, "ConfigMap", "run")["data"]
    run = resolve({}, variables, None, default_run_id="x").run.value
    assert (run.total_tokens, run.total_global_steps) == (20 * 10**9, 0)


def test_the_schema_has_every_setting_that_a_user_may_give():
    sections = json.loads((CHART / "values.schema.json").read_text())["properties"]
    run, trainer = ({x.name for x in settings_of(cls)} for cls in (RunSettings, TrainSettings))
    assert set(sections["run"]["properties"]) == run - {"trainer_json"}
    derived = {"total_global_steps", "num_shards", "corpus_hash"}
    data = {"data", "text_field", "max_bad_fraction"}
    assert set(sections["trainer"]["properties"]) == trainer - derived | data


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"image": ""}, "image is required"),
        ({"learners": 0}, "learners"),
        ({"learners": None}, "missing property 'learners'"),
        ({"networkPolicy": None}, "missing property 'networkPolicy'"),
        ({"run": {"sync_intervall": 8}}, "sync_intervall"),
        ({"command": ["python", "train.py", 1.10]}, "command"),
        (COMMAND | {"trainer": {"preset": "mini"}}, "trainer configures the shipped trainer"),
        ({"learner": {"gpus": 2}}, "give a command such as [torchrun, train.py]"),
        ({"integration": "trl"}, "integration applies to your own script"),
        (COMMAND | {"integration": "keras"}, "integration"),
        ({"command": ["python train.py"]}, "separate the words with commas"),
        ({"evaluator": {"uploadTo": "s3://bucket/model"}}, "set networkPolicy.allowHttps"),
        ({"evaluator": {"uploadTo": "bucket/model"}}, "such as s3://bucket/model"),
        ({"redis": {"external": {"url": "cache:6379"}}}, "such as redis://host:6379"),
        ({"hub": {"addresses": ["a.example:443"]}}, "without a port"),
        ({"hub": {"addresses": ["192.0.2.256"]}}, "an IPv4 address or a DNS name"),
        ({"podLabels": {"app.kubernetes.io/component": "x"}}, "choose another label"),
        ({"learner": {"podSpec": {"spec": {}}}}, "podSpec has spec"),
        (COMMAND | {"learner": {"pods": 2, "minPods": 3}}, "an island has only 2 pods"),
        (
            COMMAND | {"learner": {"pods": 2, "minPods": 1}, "run": {"data_mode": "shards"}},
            "needs leased data",
        ),
        (COMMAND | {"learner": {"pods": 2, "minPods": 1}}, "Kubernetes 1.31"),
        ({"snapshots": {"location": "s3://bucket/a"}}, "would block snapshots.location"),
        ({"checkpoints": {"location": "/data"}}, "a writable volume of learner.volumeMounts"),
        ({"snapshots": {"restore": 1.2}}, 'in quotes, such as "1.200"'),
        ({"snapshots": {"restore": "latest"}}, "a name from `diloco snapshot list`"),
        ({"snapshots": {"restore": "1.200", "branchFrom": "/parent"}}, "a location of its own"),
        (
            {"run": {"data_mode": "shards"}, "snapshots": {"skipData": 5}},
            "needs a run with run.data_mode leases",
        ),
        ({"run": {"quorum": 3}}, "only 2 learners are planned"),
        ({"run": {"data_mode": "shards", "num_learners": 1}}, "some would get no data"),
        ({"run": {"total_tokens": "1B", "total_global_steps": 5}}, "both set the run's length"),
        ({"run": {"merge": "mean"}}, 'run.merge is "mean"'),
        ({"trainer": {"precision": "fp16"}}, 'trainer.precision is "fp16"'),
        ({"run": {"outer_momentum": 1}}, "outer_momentum"),
        ({"run": {"overlap": 12, "num_fragments": 12}}, "raise run.num_fragments"),
        ({"run": {"num_fragments": RunSettings().overlap}}, "raise run.num_fragments"),
        ({"run": {"codec_down": "int3"}}, 'run.codec_down is "int3"'),
        (HUB | CERT_MANAGER, "role hub needs datacenters"),
        (HUB | JOINED | PLAINTEXT, "between clusters need TLS"),
        (DATACENTER | JOINED | {"learners": 5}, "datacenters gives the number of learners"),
        (HUB | JOINED | {"learners": 5}, "datacenters gives the number of learners"),
        ({"caretaker": {"enabled": False}}, "set tls.mode to secrets or cert-manager"),
        ({"tls": {"mode": "none", "denied": ["learner/a"]}}, "tls.denied names certificates"),
        (HUB | JOINED | CODES, "for a release with role datacenter and tls.mode auto"),
        (
            DATACENTER | JOINED | {"relay": {"enabled": True}, "hub": {"code": "a.b"}},
            "hub.code and hub.relayCode together",
        ),
        (HUB | JOINED | {"standby": {"address": "a.example"}}, "needs standby.datacenter"),
        (CLUSTERS, "datacenters needs role hub or datacenter"),
        (CLUSTERS | {"role": "datacenter"}, "set it to one of dc-a, dc-b"),
        (CLUSTERS | DATACENTER | {"hub": {}}, "needs hub.addresses"),
        ({"redis": {"sentinel": True, "external": EXTERNAL}}, "remove one of them"),
    ],
)
def test_bad_values_are_refused_by_name(values, message):
    done = helm_template(json.dumps({"image": "a:1", **values}))
    assert done.returncode
    assert message in done.stderr


@pytest.mark.parametrize("workload", ["learner", "synchronizer", "evaluator"])
@pytest.mark.parametrize(
    ("own", "message"),
    [
        ({"resources": {"limits": {"memory": "4GB"}}}, 'resources.limits.memory is "4GB"'),
        ({"volumeMounts": [{"name": "data", "mountPath": "/data"}]}, "volumeMounts names the"),
        ({"volumeMounts": [{"name": "run", "mountPath": "/tmp"}]}, "volumeMounts has the path"),
        ({"volumes": [{"name": "tmp", "emptyDir": {}}]}, 'volumes has the name "tmp"'),
    ],
)
def test_a_pod_that_kubernetes_would_refuse_is_not_rendered(workload, own, message):
    done = helm_template(json.dumps({"image": "a:1", workload: own}))
    assert done.returncode
    assert f"{workload}.{message}" in done.stderr


def test_a_quantity_is_accepted_in_any_notation():
    amounts = [2, 0.5, 2**32, "500m", "1.5Gi", "4G", "12e6", ".5"]
    requests = {f"example.com/r{index}": amount for index, amount in enumerate(amounts)}
    [learner, _] = containers(render(learner={"resources": {"requests": requests}}), "learner")
    assert learner["resources"]["requests"] == requests


@pytest.mark.parametrize("codec", [*codec_names(), "auto", " INT4/32+zstd"])
def test_every_codec_is_accepted(codec):
    variables = find(render(run={"codec_up": codec}), "ConfigMap", "run")["data"]
    assert variables["DILOCO_CODEC_UP"] == codec


@pytest.mark.parametrize("name", ["data_mode", "granularity", "merge", "strategy"])
def test_the_chart_offers_the_same_choices_as_the_program(name):
    with pytest.raises(UsageError) as refusal:
        RunSettings(**{name: "unknown"})
    choices = re.search(r"one of .*", str(refusal.value))[0]
    done = helm_template(json.dumps({"image": "a:1", "run": {name: "unknown"}}))
    assert f"give {choices}\n" in done.stderr


def test_an_outer_optimizer_of_another_package_is_accepted():
    variables = find(render(run={"outer_optimizer": "mine"}), "ConfigMap", "run")["data"]
    assert variables["DILOCO_OUTER_OPTIMIZER"] == "mine"


def test_a_choice_is_accepted_in_any_spelling():
    variables = find(render(run={"strategy": " Sub_Tensor"}), "ConfigMap", "run")["data"]
    assert load_settings(RunSettings, flags={}, environ=variables).value.strategy == "sub-tensor"


@pytest.mark.parametrize(
    ("command", "pods", "warns"),
    [("python train.py", 2, True), ("python train.py", 1, False), ("torchrun train.py", 2, False)],
)
def test_an_island_without_torchrun_gets_a_warning(command, pods, warns):
    notes = install_notes(command=command, learner={"pods": pods})
    assert ("does not name torchrun" in notes) is warns


@pytest.mark.parametrize("case", ["command", "islands"])
def test_an_upgrade_replaces_the_jobs_and_leaves_the_synchronizers_alone(case):
    values = CASES[case] | {"synchronizer": {"image": "synchronizer:1"}}
    old, new = render(**values, image="train:1"), render(**values, image="train:2")
    assert not {*map(name_of, of_kind(old, "Job"))} & {*map(name_of, of_kind(new, "Job"))}
    assert of_kind(old, "StatefulSet") == of_kind(new, "StatefulSet")


def test_leased_data_lets_learners_be_added_to_the_running_fleet():
    values = {"run": {"num_learners": 2}}
    old, new = render(**values, learners=2), render(**values, learners=5)
    assert all(job in new for job in of_kind(old, "Job"))
    jobs = [x for x in new if name_of(x).startswith("Job/learner")]
    assert [*walk(jobs, "parallelism")] == [*walk(jobs, "completions")] == [1] * 5
    assert of_kind(old, "StatefulSet") == of_kind(new, "StatefulSet")


def test_torchrun_forms_one_island_of_each_job(monkeypatch):
    from torch.distributed.run import parse_args

    resources = render(**CASES["islands"])
    jobs = [x for x in of_kind(resources, "Job") if x["metadata"]["name"].startswith("learner")]
    assert len(jobs) == 2
    for index, job in enumerate(jobs):
        pod = job["spec"]["template"]["spec"]
        variables = environment(pod["containers"][0])
        assert "job-completion-index" in variables["PET_NODE_RANK"]
        for name, value in (variables | {"PET_NODE_RANK": "2"}).items():
            monkeypatch.setenv(name, value)
        torchrun = parse_args(["train.py"])
        assert (torchrun.nnodes, torchrun.nproc_per_node, torchrun.node_rank) == ("3", "8", 2)
        assert torchrun.master_addr == f"{job['metadata']['name']}-0.{pod['subdomain']}"
        assert find(resources, "Service", pod["subdomain"])["spec"]["publishNotReadyAddresses"]
        assert (variables["LEARNER_INDEX"], job["spec"]["completions"]) == (str(index), 3)
        assert [*walk(pod, "secretName")] == [f"learner-tls-{index}"]
        assert [*walk(pod, "nvidia.com/gpu")] == ["8", "8"]
        assert job["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "gpus"


def test_the_users_variables_volumes_and_resources_are_applied():
    env = [{"name": "OMP_NUM_THREADS", "value": "8"}, {"name": "MINE", "value": "1"}]
    own = {
        "env": env,
        "envFrom": [{"secretRef": {"name": "tokens"}}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        "resources": {"requests": {"memory": "64Gi"}},
    }
    learner = own | {"gpus": 1, "securityContext": {"readOnlyRootFilesystem": False}}
    resources = render(learner=learner, synchronizer=own, evaluator=own, **WITHOUT_CARETAKER)
    for pod in (x for x in pods(resources) if x.name != "StatefulSet/redis"):
        assert pod.spec["volumes"][-1] == own["volumes"][0]
        for _, container in pod.containers():
            assert [x for x in container["env"] if x["name"] in {"OMP_NUM_THREADS", "MINE"}] == env
            assert container["envFrom"][-1] == own["envFrom"][0]
            assert container["volumeMounts"][-1] == own["volumeMounts"][0]
            assert container["name"] == "learner" or container["resources"] == own["resources"]
    [container, _], gpu = containers(resources, "learner"), {"nvidia.com/gpu": "1"}
    assert container["resources"] == {"requests": {"memory": "64Gi"} | gpu, "limits": gpu}
    assert container["securityContext"]["readOnlyRootFilesystem"] is False


def test_three_nodes_never_hold_two_of_a_kind():
    servers = [x for x in pods(render(**CASES["three nodes"])) if x.replicas > 1]
    assert {x.name: x.replicas for x in servers} == {
        "StatefulSet/redis": 3,
        "StatefulSet/synchronizer": 2,
    }
    for pod in servers:
        [[term]] = walk(pod.spec, "requiredDuringSchedulingIgnoredDuringExecution")
        assert term["topologyKey"] == "kubernetes.io/hostname"
        assert [x for x in servers if x.matches(term["labelSelector"])] == [pod]


def test_learners_on_three_nodes_need_no_dns_during_a_failover():
    [pod, _] = [x for x in pods(render(**CASES["three nodes"])) if x.name.startswith("Job/learner")]
    assert "for name in synchronizer-0 synchronizer-1;" in pod.spec["initContainers"][0]["args"][0]
    assert "/etc/hosts" in walk(pod.spec["containers"], "mountPath")


def test_the_policy_opens_the_port_in_the_url_of_an_external_redis():
    resources = render(redis={"external": {"url": "rediss://redis.example.com:7443/0"}})
    assert 7443 in walk(find(resources, "NetworkPolicy", "synchronizer"), "port")


def test_an_external_redis_gets_its_password_and_certificates_from_secrets():
    secrets = {"passwordSecret": "login", "tlsSecret": "trust", "clientCertificate": True}
    resources = render(redis={"external": EXTERNAL | secrets})
    assert not [x for x in resources if x["metadata"]["name"] == "redis"]
    assert {x.rpartition(" ")[2] for x in problems(resources)} == {"login", "trust"}
    variables = environment(containers(resources, "synchronizer")[0])
    settings = load_settings(ServerSettings, flags={}, environ=variables).value
    assert settings.redis == EXTERNAL["url"]
    assert all((settings.redis_password_file, settings.redis_ca, settings.redis_key))
    assert 6380 in walk(find(resources, "NetworkPolicy", "synchronizer"), "port")


def test_printed_secrets_hold_every_file_that_the_pods_read(tmp_path, monkeypatch):
    """Runs the page's commands, and mounts their Secrets as the kubelet does."""
    monkeypatch.chdir(tmp_path)
    guide = (CHART / "README.md").read_text().replace("\\\n", "")
    secrets = {}
    for line in re.findall(r"(?m)^diloco certs ([^|\n]*)", guide):
        done = CliRunner().invoke(certs, shlex.split(line), catch_exceptions=False)
        for secret in json.loads(done.stdout)["items"] if line.startswith("secrets") else ():
            secrets[secret["metadata"]["name"]] = secret
    values = CLUSTERS | SENTINEL | {"tls": {"mode": "secrets"}, "synchronizer": {"shards": 2}}
    values |= {"datacenters": {"dc-a": 100}}
    for role in (HUB, DATACENTER):
        resources = render(**values | role)
        assert not of_kind(resources, "Certificate", "Issuer")
        given = [
            x | {"metadata": x["metadata"] | {"namespace": "diloco"}} for x in secrets.values()
        ]
        assert problems([*resources, *given]) == []
    learners = secrets["dc-a-learners-tls"]["data"]
    assert len(learners) == 2 * 100 + 1
    certificate = load_certificate(base64.b64decode(learners["dc-a-99.crt"]), "")
    assert certificate.uris == ("spiffe://diloco/learner/dc-a-99",)
    assert not {"operator-tls", "authority-tls"} & secrets.keys()


def test_the_values_of_the_guide_render():
    text = (ROOT / "docs/helm.md").read_text() + (CHART / "README.md").read_text()
    text += (ROOT / "k8s/README.md").read_text()
    blocks = re.findall(r"```yaml\n(.*?)```", text, re.DOTALL)
    assert len(blocks) > 2
    for block in blocks:
        role = "role: hub\n" if "datacenters:" in block else ""
        image = "" if re.search(r"(?m)^image:", block) else "image: a:1\n"
        assert of_kind(render_text(image + role + block), "StatefulSet")
