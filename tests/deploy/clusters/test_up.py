"""`diloco up` takes a script to a chaos verdict on two clusters, and guards their upgrades."""

import json
import shlex
import shutil
import subprocess
import time
from pathlib import Path

import yaml

from tests.support.clusters import images
from tests.support.clusters.fleet import DILOCO, VALUES, Fleet
from tests.support.clusters.host import ROOT, require_sandbox, run

require_sandbox()


def state(folder: Path, **values: object) -> None:
    """Changes values.yaml, as the user would in an editor."""
    file = folder / "values.yaml"
    file.write_text(json.dumps(yaml.safe_load(file.read_text()) | values))


def global_step(folder: Path) -> int:
    shown = run(*DILOCO, "status", "--json", "--context=hub", cwd=folder)
    return int(json.loads(shown)["status"]["global_step"])


def test_a_project_is_installed_tried_upgraded_stopped_and_resumed(start_cluster, tmp_path, report):
    """Of the five commands, the two that build the images have run before the tests."""
    hub, site = (Fleet(start_cluster(name, nodes=1)) for name in ("hub", "dc-a"))
    (folder := tmp_path / "project").mkdir()
    shutil.copy(ROOT / "examples/train.py", folder)
    where = (f"--image={images.TRAIN}", "--context=hub", "--context=dc-a")
    run(*DILOCO, "init", "train.py", *where, cwd=folder)
    state(folder, **VALUES)  # Two cores carry all nodes.
    printed = run(*DILOCO, "up", cwd=folder)
    report(run(*DILOCO, *shlex.split(printed.splitlines()[-1])[1:], cwd=folder))
    verdicts = [json.loads(x.read_text())["verdict"] for x in folder.glob("runs/*/chaos.json")]
    assert verdicts == ["passed"] * 2

    site.wait_ready(learner=2)
    others = {pod for pod in site.ready("learner") if not pod.startswith("learner-0-")}
    state(folder, command="python /app/trian.py")
    done = subprocess.run((*DILOCO, "up"), cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "trian.py" in done.stdout, "the learner's last output"
    site.wait_ready(learner=2)
    assert others < site.ready("learner")

    state(folder, command=VALUES["command"], image=images.NEXT_TRAIN)
    run(*DILOCO, "up", cwd=folder)
    hub.wait_merging(2, since=time.time())
    assert not others & site.ready("learner")

    before = global_step(folder)
    run(*DILOCO, "down", cwd=folder)
    assert not site.ready("learner")
    hub.wait_ready(synchronizer=0, redis=0)
    run(*DILOCO, "up", cwd=folder)
    assert global_step(folder) >= before
    hub.wait_merging(2, since=time.time())
    assert not hub.lost_rounds(site)
