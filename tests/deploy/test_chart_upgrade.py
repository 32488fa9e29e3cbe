"""The chart refuses an upgrade that cannot succeed, and says which run an install continues."""

import json
import shutil

import pytest
import yaml

from tests.support.deploy.chart import CHART, NOTES_AS_RESOURCE, fake_cluster, helm, render
from tests.support.deploy.chart_values import CASES, WITHOUT_CARETAKER
from tests.support.deploy.manifests import environment, find, name_of, of_kind, parse, walk

pytestmark = pytest.mark.integration


INSTALLED = {
    "image": "train:1",
    "storageClass": "fixed",
    "synchronizer": {"shards": 2, "storage": "1536Mi"},
    "snapshots": {"location": "s3://bucket/run"},
    "networkPolicy": {"allowHttps": True},
}


@pytest.fixture
def apply(tmp_path):
    """Renders a change while the cluster holds some resources."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    (chart / "templates/notes.yaml").write_text(NOTES_AS_RESOURCE)

    def apply(live, change, *flags, manager="Helm"):
        for resource in live:
            resource["metadata"].setdefault("labels", {})["app.kubernetes.io/managed-by"] = manager
        fake_cluster(chart, live)
        flags = ("--values=-", f"--set=image=train:2,{change}", *flags)
        return helm("template", chart, *flags, given=json.dumps(INSTALLED))

    return apply


@pytest.fixture
def upgrade(apply):
    """Returns Helm's error, if any."""

    def upgrade(live, change):
        done = apply(live, change, "--is-upgrade")
        return done.stderr if done.returncode else ""

    return upgrade


def notes_of(done):
    assert done.returncode == 0, done.stderr
    [notes] = of_kind(parse(done.stdout), "Notes")
    return notes["text"]


def stores(resources, **facts):
    """The claim of a release's first store. With facts, the caretaker has recorded its run."""
    [container] = find(resources, "Deployment", "caretaker")["spec"]["template"]["spec"][
        "containers"
    ]
    run = json.loads(environment(container)["RELEASE"]) | facts
    annotations = {"decoupled-diloco/run": json.dumps(run)} if facts else {}
    metadata = {"name": "state-synchronizer-0", "annotations": annotations}
    return [{"kind": "PersistentVolumeClaim", "metadata": metadata}]


def synchronizer(name, *, exit_code, is_ready):
    status = {"ready": is_ready, "lastState": {"terminated": {"exitCode": exit_code}}}
    return {"kind": "Pod", "metadata": {"name": name}, "status": {"containerStatuses": [status]}}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("synchronizer.storage=20Gi", "synchronizer.storage cannot change"),
        ("synchronizer.shardStorage=20Gi", "synchronizer.shardStorage cannot change"),
        ("storageClass=other", "storageClass cannot change"),
        ("storageClass=", "storageClass cannot change"),
        ("evaluator.storage=1Gi", "claim evaluator cannot shrink"),
        ("checkpoints.storage=20Gi", "its storage class allows expansion"),
        ("run.quorum=2", "differ from those of the running fleet"),
        ("snapshots.restore=1.200", "cannot be applied to a running fleet"),
    ],
)
def test_an_immutable_change_is_refused(upgrade, change, message):
    assert message in upgrade(render(**INSTALLED), change)


def test_a_size_may_be_respelled_and_an_expandable_claim_may_grow(upgrade):
    change = "storageClass=elastic,synchronizer.storage=1.5Gi,evaluator.storage=1Ti"
    assert upgrade(render(**INSTALLED | {"storageClass": "elastic"}), change) == ""


def test_a_stopped_fleet_may_change_and_be_restored(upgrade):
    claims = of_kind(render(**INSTALLED), "PersistentVolumeClaim")
    assert upgrade(claims, "synchronizer.storage=20Gi,run.quorum=2,snapshots.restore=1.200") == ""


@pytest.mark.parametrize("name", ["", "other"])
def test_the_claims_of_a_stopped_fleet_keep_their_class(upgrade, name):
    claims = of_kind(render(**INSTALLED), "PersistentVolumeClaim")
    assert 'keep "fixed"' in upgrade(claims, f"storageClass={name}")


def test_learners_that_a_failed_upgrade_left_behind_are_reported(upgrade):
    orphans = of_kind(render(**INSTALLED | {"image": "train:0"}), "Job")
    assert "several sets of learners" in upgrade([*render(**INSTALLED), *orphans], "learners=2")


def variables_of(done):
    assert done.returncode == 0, done.stderr
    return find(parse(done.stdout), "ConfigMap", "run")["data"]


def test_a_run_keeps_the_data_mode_and_the_length_that_its_values_never_named(apply):
    """Charts up to 0.8.0 gave a command these two settings by default."""
    former = {"data_mode": "shards", "total_global_steps": 800}
    running = render(**INSTALLED, command="train", run=former)
    stopped = stores(running, finished=False)
    for live in (running + stopped, running, stopped):
        upgraded = variables_of(apply(live, "command=train", "--is-upgrade"))
        assert upgraded == find(running, "ConfigMap", "run")["data"]
    in_passes = variables_of(apply(stopped, "command=train,run.epochs=1", "--is-upgrade"))
    assert in_passes["DILOCO_DATA_MODE"] == "shards"
    assert "DILOCO_TOTAL_GLOBAL_STEPS" not in in_passes


def test_a_new_run_of_a_command_names_neither_a_data_mode_nor_a_length(apply):
    done = apply([], "command=train")
    assert variables_of(done).keys() == {"DILOCO_COMMAND", "DILOCO_NUM_LEARNERS", "DILOCO_RUN_ID"}
    assert "ends when the scripts have made their passes" in notes_of(done)


def test_naming_the_default_data_mode_changes_nothing(upgrade):
    running = render(**INSTALLED)
    live = running + stores(running, finished=False)
    assert upgrade(live, "run.data_mode=leases") == ""
    assert "run.data_mode leases, which can never change" in upgrade(live, "run.data_mode=shards")


SHARDS = "run.data_mode=shards"
BEGUN = INSTALLED | {"run": {"data_mode": "shards"}, "trainer": {"seed": 0, "batch_size": 2}}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (f"{SHARDS},learners=3", "among 2 learners, so it can never have 3. Only a run with"),
        ("run.data_mode=leases", "run.data_mode shards, which can never change to leases"),
        (f"{SHARDS},run.run_id=other", "run.run_id run, which can never change"),
        (f"{SHARDS},trainer.seed=1", "trainer.seed 0, which can never change"),
        (f"{SHARDS},trainer.batch_size=4", "trainer.batch_size 2, which can never change"),
    ],
)
def test_a_change_that_the_store_would_refuse_never_asks_for_a_stop(upgrade, change, message):
    running = render(**BEGUN)
    stopped = stores(running, finished=False)
    without_caretaker = render(**BEGUN, **WITHOUT_CARETAKER)
    for live in (running + stopped, stopped, without_caretaker):
        error = upgrade(live, change)
        assert message in error
        assert "another namespace" in error
        assert "Stop it" not in error


def test_other_spellings_of_the_fixed_settings_are_accepted(upgrade):
    stopped = stores(render(**BEGUN), finished=False)
    assert upgrade(stopped, "run.data_mode=Shards,run.num_learners=2e0,run.sync_interval=48") == ""


def test_a_run_that_has_not_merged_may_still_change(upgrade):
    running = render(**BEGUN)
    assert "Stop it" in upgrade(running + stores(running), f"{SHARDS},learners=3")
    assert upgrade(stores(running), f"{SHARDS},learners=3") == ""


def test_a_run_with_leases_is_told_how_to_add_learners_without_a_stop(upgrade):
    running = render(**INSTALLED)
    stopped = stores(running, finished=False)
    assert "set run.num_learners=2" in upgrade(running + stopped, "learners=3")
    assert upgrade(running + stopped, "learners=3,run.num_learners=2") == ""
    assert upgrade(stopped, "learners=3") == ""


@pytest.mark.parametrize("has_caretaker", [True, False])
def test_the_way_back_from_refused_settings_is_open(apply, upgrade, has_caretaker):
    live = render(**BEGUN, learners=3, **({} if has_caretaker else WITHOUT_CARETAKER))
    live += stores(render(**BEGUN), finished=False) if has_caretaker else []
    live.append(synchronizer("synchronizer-0", exit_code=64, is_ready=False))
    assert "delete pod" in notes_of(apply(live, SHARDS, "--is-upgrade"))
    assert upgrade([*live, synchronizer("synchronizer-1", exit_code=137, is_ready=True)], SHARDS)


def test_an_install_says_which_run_it_continues(apply):
    old = render(**INSTALLED)
    assert "WARNING" not in notes_of(apply([], "learners=2"))
    assert "Its run continues" in notes_of(apply(stores(old), "learners=2"))
    unfinished, finished = (stores(old, finished=x) for x in (False, True))
    assert "WARNING" not in notes_of(apply(unfinished, "learners=2", "--is-upgrade"))
    for flags in ((), ("--is-upgrade",)):
        notes = notes_of(apply(finished, "learners=2", *flags))
        assert "FINISHED run" in notes
        assert "another script: the shipped trainer in train:1" in notes
    assert "another script" not in notes_of(apply(finished, "image=train:1"))


def test_an_install_that_takes_over_a_run_must_repeat_its_settings(apply):
    variables = {"DILOCO_RUN_ID": "run", "DILOCO_LEARNING_RATE": "1e-3", "DILOCO_BATCH_SIZE": "2"}
    live = [{"kind": "ConfigMap", "metadata": {"name": "run"}, "data": variables}]
    error = apply(live, "trainer.batch_size=4", manager="kubectl").stderr
    assert 'has DILOCO_BATCH_SIZE="2", DILOCO_LEARNING_RATE="1e-3". Give' in error
    repeated = "trainer.batch_size=2,trainer.learning_rate=1e-3"
    assert apply(live, repeated, manager="kubectl").returncode == 0
    assert apply(live, "trainer.batch_size=4").returncode == 0, "a stopped release may change"


def test_a_plaintext_fleet_may_move_to_tls_while_it_runs_but_not_back(upgrade):
    assert upgrade(render(**INSTALLED, **WITHOUT_CARETAKER), "learners=2") == ""
    for mode in ("none", "secrets"):
        assert "Stop it" in upgrade(render(**INSTALLED), f"tls.mode={mode}")


def learner_jobs(resources):
    return [x for x in of_kind(resources, "Job") if name_of(x).startswith("Job/learner")]


@pytest.mark.parametrize("end", ["Complete", "Failed"])
def test_an_upgrade_brings_back_a_learner_whose_job_has_ended(apply, end):
    def upgraded(live):
        done = apply(live, "image=train:1", "--is-upgrade")
        assert done.returncode == 0, done.stderr
        return learner_jobs(parse(done.stdout))

    names, jobs = set(), learner_jobs(render(**INSTALLED))
    for _ in range(2):
        names.add(name_of(jobs[1]))
        jobs[1]["status"] = {"conditions": [{"type": end, "status": "True"}]}
        before, jobs = jobs, upgraded(jobs)
        assert name_of(jobs[0]) == name_of(before[0])
        assert name_of(jobs[1]) not in names
    assert [*map(name_of, upgraded(jobs))] == [*map(name_of, jobs)], "a running one stays"
    finished = stores(render(**INSTALLED), finished=True)
    assert [*map(name_of, upgraded(before + finished))] == [*map(name_of, before)]


def workloads(resources):
    found = of_kind(resources, "Job", "StatefulSet", "Deployment")
    return {name_of(x): x for x in found if name_of(x) != "Deployment/caretaker"}


@pytest.mark.parametrize("case", ["command", "joined datacenter"])
def test_a_trial_changes_only_the_first_learner(case):
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    old = CASES[case] | {"image": "train:1"}
    old["learner"] = old.get("learner", {}) | {"env": [{"name": "OLD", "value": "1"}]}
    previous = defaults | {
        key: defaults[key] | x if isinstance(x, dict) else x for key, x in old.items()
    }
    new = CASES[case] | {"image": "train:2", "command": "torchrun train.py --new"}
    before, during, after = (
        workloads(render(**x)) for x in (old, new | {"previous": previous}, new)
    )
    changed = {name: x for name, x in during.items() if before.get(name) != x}
    assert {*walk([*changed.values()], "decoupled-diloco/learner-index")} == {"0"}
    assert all(name.split("/")[1].startswith(("learner-0", "checkpoints-0")) for name in changed)
    assert changed.items() <= after.items(), "the learner that was tried is not restarted again"
    assert len(before) == len(during)


def test_the_jobs_of_a_trial_are_not_taken_for_those_of_a_failed_upgrade(upgrade):
    previous = {"image": "train:0", "tls": {"mode": "auto"}}
    assert upgrade(render(**INSTALLED, previous=previous), "learners=2") == ""


def test_a_move_to_tls_has_no_trial():
    assert render(previous={"image": "train:0", **WITHOUT_CARETAKER}) == render()


@pytest.mark.parametrize("case", ["shards", "hub with an authority", "joined datacenter"])
def test_a_stop_removes_only_workloads_and_the_learners_first(case):
    running, draining, stopped = (render(**CASES[case], stop=x) for x in ("", "learners", "all"))
    assert [x for x in running if name_of(x) not in workloads(running)] == stopped
    servers = {name for name in workloads(running) if name.startswith("StatefulSet/")}
    assert workloads(draining).keys() == servers != set()


def test_the_upgrade_that_stops_a_fleet_may_change_its_settings(upgrade):
    assert upgrade(render(**INSTALLED), "stop=all,run.quorum=2") == ""
