"""A healthy run logs no warning, in any process, from its start to its end."""

import json
import re
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.fleet.harness import Fleet, small

# This fleet starts exactly as a user's does, with a different hash seed in each process.
# Output during the import of torch counts too.
pytestmark = [pytest.mark.release, pytest.mark.fresh_processes]

INFO = re.compile(r"[\d:.]+ I ")


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("--standby", "--shards", "2", "--data-mode", "leases"),
    ],
    ids=["plain", "standby, shards and leases"],
)
def test_healthy_run_logs_no_warning(arguments: tuple[str, ...], tmp_path: Path) -> None:
    """The slow learner applies updates late, so that some of its pushes are merged already."""
    settings = small().replace("[run]", "[run]\nsnapshot_every = 24")
    flags = ("--learners", "2", "--global-steps", "64", "--slow-learner", "1:0.3", "--pace", "0.1")
    with closing(Fleet(tmp_path, *flags, *arguments, settings=settings)) as fleet:
        assert fleet.wait() == 0, fleet.text()
    logs = {path.stem: path.read_text() for path in fleet.files.logs.glob("*.log")}
    logs.pop("redis", None)  # its warnings are about the kernel's settings
    assert {"learner-0", "learner-1", "evaluator"} < logs.keys()
    lines = [line for text in logs.values() for line in text.splitlines()]
    assert [line for line in lines if not INFO.match(line)] == []
    assert fleet.report()["problems"] == []
    for store in fleet.files.root.glob("store*"):
        assert json.loads((store / "settings.json").read_text())["num_learners"] == 2
