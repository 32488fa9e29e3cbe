"""Which learner a process is: given, kept, or new."""

import os
import shutil
from pathlib import Path

import pytest

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.security.identity import Role
from learner_client.config.settings import LearnerSettings
from learner_client.launcher import identity
from learner_client.launcher.identity import identified
from tests.support.messages import raises
from tests.support.tls_files import Authority, certified


def learner_id(given: str, file: Path | None) -> str:
    return identified(LearnerSettings(learner_id=given, learner_id_file=file)).learner_id


def test_a_new_id_is_unique_and_survives_a_restart(tmp_path: Path) -> None:
    first = learner_id("", tmp_path / "a" / "learner-id")
    assert first.startswith("learner-")
    assert learner_id("", tmp_path / "a" / "learner-id") == first
    assert learner_id("", tmp_path / "b" / "learner-id") != first


def test_a_given_id_comes_before_the_file(tmp_path: Path) -> None:
    path = tmp_path / "learner-id"
    assert learner_id("mine", path) == "mine"
    assert not path.exists()


@pytest.mark.parametrize("content", [b"", b"  \n", b"a b", b"../x", b"\xff\xfe", b"a" * 300])
def test_a_file_without_an_id_is_refused_and_left_alone(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "learner-id"
    path.write_bytes(content)
    with pytest.raises(UsageError, match="holds no id") as caught:
        learner_id("", path)
    assert caught.value.reason is Reason.CONFIG_INVALID
    assert path.read_bytes() == content


def test_neither_an_id_nor_a_file_is_refused() -> None:
    with pytest.raises(UsageError, match="give --learner-id"):
        learner_id("", None)


def test_a_learner_takes_its_id_from_its_certificate(tmp_path):
    assert identified(certified(tmp_path)).learner_id == "learner-7"
    path = tmp_path / "learner-id"
    assert identified(certified(tmp_path, learner_id_file=path)).learner_id == "learner-7"
    assert path.read_text() == "learner-7\n"
    assert identified(certified(tmp_path, learner_id="learner-7")).learner_id == "learner-7"


def test_an_id_that_differs_from_the_certificate_is_refused(tmp_path):
    path = tmp_path / "learner-id"
    path.write_text("learner-8\n")
    for settings, words in (
        (certified(tmp_path, learner_id="learner-8"), "belongs to 'learner-7'"),
        (certified(tmp_path, learner_id_file=path), "belongs to 'learner-7'"),
        (certified(tmp_path, Role.OPERATOR), "not a learner certificate"),
    ):
        with pytest.raises(UsageError, match=words) as caught:
            identified(settings)
        assert caught.value.reason is Reason.CONFIG_CONFLICT


def pool(root: Path, number: int) -> str:
    authority = Authority(root)
    for index in range(number):
        name = f"a-{index}"
        folder = authority.write(authority.pair(Role.LEARNER, name), f"pool/{name}")[0].parent
        (folder / "ca.crt").write_bytes(authority.ca.read_bytes())
    return str(root / "authority/pool/a-*")


def ends(number: int = 0) -> None:
    """Simulates the exit of the process with that number by closing its descriptor."""
    os.close(identity._taken.pop(number))


def test_learners_that_are_started_alike_share_the_certificates_of_a_pool(tmp_path):
    pattern, kept = pool(tmp_path, 2), tmp_path / "learner-id"

    def starts(file: Path | None = None) -> LearnerSettings:
        return identified(LearnerSettings(tls_pool=pattern, learner_id_file=file))

    first = starts(kept)
    assert first.learner_id == "a-0"
    assert first.security().material.certificate.uris == ("spiffe://diloco/learner/a-0",)
    assert starts().learner_id == "a-1"
    # The certificate is replaced while its learner keeps the lock.
    pool(tmp_path, 2)
    with raises(Reason.CONFIG_INVALID, "2 certificates", kind=UsageError):
        starts()
    ends(1)
    assert starts().learner_id == "a-1"
    assert kept.read_text() == "a-0\n"
    ends()
    ends()
    kept.write_text("a-1\n")
    assert starts(kept).learner_id == "a-1", "as before"
    assert starts(kept).learner_id == "a-0", "who it was before is taken"
    assert kept.read_text() == "a-0\n"
    ends()
    ends()


@pytest.mark.parametrize("how", ["removed", "replaced"])
def test_a_folder_that_goes_while_it_is_taken_is_not_taken(tmp_path, monkeypatch, how):
    """A learner that starts just then must not keep or lock a removed folder."""
    pattern, lock = pool(tmp_path, 2), identity.fcntl.flock
    first = Path(pattern).parent / "a-0"

    def slow(descriptor: int, operation: int) -> None:
        monkeypatch.undo()
        shutil.rmtree(first)
        if how == "replaced":
            shutil.copytree(first.with_name("a-1"), first)
        lock(descriptor, operation)

    monkeypatch.setattr(identity.fcntl, "flock", slow)
    assert identified(LearnerSettings(tls_pool=pattern)).learner_id == "a-1"
    ends()


def test_a_folder_that_went_before_it_is_opened_is_passed_over(tmp_path, monkeypatch):
    pattern, opened = pool(tmp_path, 2), os.open

    def gone(path, *flags):
        if str(path).endswith("a-0"):
            raise FileNotFoundError(path)
        return opened(path, *flags)

    monkeypatch.setattr(identity.os, "open", gone)
    assert identified(LearnerSettings(tls_pool=pattern)).learner_id == "a-1"
    ends()


def test_a_file_of_an_id_that_cannot_be_read_is_named(tmp_path):
    settings = LearnerSettings(tls_pool=pool(tmp_path, 1), learner_id_file=tmp_path)
    with pytest.raises(DilocoError, match="Is a directory") as caught:
        identified(settings)
    assert caught.value.reason is Reason.STORAGE_FAILED


def test_a_pool_goes_with_no_other_certificate_or_id(tmp_path):
    pattern = pool(tmp_path, 1)
    for settings in (
        certified(tmp_path, tls_pool=pattern),
        LearnerSettings(tls_pool=pattern, learner_id="a-0"),
    ):
        with pytest.raises(UsageError, match="leave") as caught:
            identified(settings)
        assert caught.value.reason is Reason.CONFIG_CONFLICT
    with pytest.raises(UsageError, match="all of its 0"):
        identified(LearnerSettings(tls_pool=str(tmp_path / "nothing-*")))
