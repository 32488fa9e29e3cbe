"""Containers that are started alike take over the ids of the ones that they replace."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from decoupled_diloco.errors import Reason
from learner_client.config.settings import LearnerSettings
from learner_client.launcher import identity
from learner_client.launcher.identity import identified
from tests.support.messages import raises
from tests.support.tls_files import certified


class Project:
    """The volumes of a Compose project. `down` removes those of the containers."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._generation = 0

    def id_file(self, container: str) -> Path:
        return self.root / f"{container}-{self._generation}" / "learner-id"

    def start(self, *containers: str) -> list[str]:
        """Starts containers, whose names begin with their site, and returns their ids."""
        ids = []
        for name in containers:
            files = {"learner_id_file": self.id_file(name), "learner_id_pool": self.root / "ids"}
            settings = LearnerSettings(run_dir=self.root, site=name[0], **files)
            ids.append(identified(settings).learner_id)
            assert self.id_file(name).read_text() == f"{ids[-1]}\n"
        return ids

    def record(self, learner_id: str, *, at: int, **line: str) -> None:
        journal = self.root / "metrics" / f"{learner_id}.jsonl"
        journal.parent.mkdir(exist_ok=True)
        journal.write_text(json.dumps(line) + "\n")
        os.utime(journal, (at, at))

    def stop(self) -> None:
        while identity._taken:
            os.close(identity._taken.pop())

    def down(self) -> None:
        self.stop()
        self._generation += 1


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    made = Project(tmp_path)
    yield made
    made.stop()


def test_a_restarted_container_keeps_its_id_and_a_recreated_one_its_site(project: Project) -> None:
    a1, a2, b1 = project.start("a1", "a2", "b1")
    assert len({a1, a2, b1}) == 3
    project.stop()
    assert project.start("b1", "a2", "a1") == [b1, a2, a1]
    for order in (("b1", "a1", "a2"), ("a1", "a2", "b1")):
        project.down()
        taken = dict(zip(order, project.start(*order), strict=True))
        assert ({taken["a1"], taken["a2"]}, taken["b1"]) == ({a1, a2}, b1)


def test_a_new_id_is_made_only_when_all_are_in_use(project: Project) -> None:
    before = set(project.start("a1", "a2", "b1"))
    project.down()
    assert set(project.start("a1", "b1", "b2")) == before, "a learner has moved to the other site"
    assert project.start("b3")[0] not in before


def test_an_id_without_a_shard_gives_way_to_one_that_has_become_free(project: Project) -> None:
    holder, surplus = project.start("a1", "a2")
    project.record(holder, at=1, kind="joined")
    project.record(surplus, at=2, kind="error", reason="NO_SHARD_LEFT", message="")
    project.stop()
    assert project.start("a2", "a1") == [holder, surplus]


def test_a_project_without_a_pool_keeps_the_ids_in_its_containers(project: Project) -> None:
    project.id_file("a1").parent.mkdir()
    project.id_file("a1").write_text("learner-0000000a\n")
    project.record("learner-0000000b", at=2, kind="joined")
    assert project.start("a1") == ["learner-0000000a"]


def test_a_project_without_a_pool_finds_its_lost_ids_in_the_journals(project: Project) -> None:
    project.record("learner-0000000a", at=1, kind="joined")
    project.record("learner-0000000b", at=2, kind="joined")
    project.record("learner-0000000c", at=3, kind="joined")
    project.record("learner-0000000d", at=4, kind="start")
    project.record("learner-by-hand", at=5, kind="joined")
    project.record("evaluator", at=5, kind="start")
    assert project.start("a1", "b1") == ["learner-0000000c", "learner-0000000b"]


def test_a_given_id_and_a_certificate_come_before_the_pool(tmp_path: Path) -> None:
    pool = tmp_path / "ids"
    assert identified(LearnerSettings(learner_id="mine", learner_id_pool=pool)).learner_id == "mine"
    assert identified(certified(tmp_path, learner_id_pool=pool)).learner_id == "learner-7"
    assert not pool.exists()


def test_a_pool_that_cannot_be_locked_is_named(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError

    monkeypatch.setattr(identity.fcntl, "flock", refuse)
    with raises(Reason.STORAGE_FAILED, "cannot be locked", "learner_id"):
        project.start("a1")
