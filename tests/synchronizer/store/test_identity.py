"""A store's identity matches its file, even if a write fails."""

from __future__ import annotations

from pathlib import Path

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.store.identity import StoreIdentity
from synchronizer_server.store.paths import StorePaths
from tests.support.synchronizer.store_faults import failing


def test_failed_in_sync_write_is_not_applied_and_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity = StoreIdentity(tmp_path)
    with (
        failing(monkeypatch, "replace", 1, OSError(28, "full"), after=False),
        pytest.raises(DilocoError) as caught,
    ):
        identity.set_in_sync(False)
    assert caught.value.reason is Reason.DISK_FULL
    assert identity.in_sync is StoreIdentity(tmp_path).in_sync is True
    identity.set_in_sync(False)
    assert identity.in_sync is StoreIdentity(tmp_path).in_sync is False


def test_forced_term_survives_a_restart_unless_its_write_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity = StoreIdentity(tmp_path)
    assert identity.forced_term == 0
    with (
        failing(monkeypatch, "replace", 1, OSError(28, "full"), after=False),
        pytest.raises(DilocoError),
    ):
        identity.set_forced_term(1_000_002)
    assert identity.forced_term == StoreIdentity(tmp_path).forced_term == 0
    identity.set_forced_term(1_000_002)
    identity.set_in_sync(False)
    again = StoreIdentity(tmp_path)
    assert (again.forced_term, again.in_sync) == (1_000_002, False)
    again.set_forced_term(0)
    assert StoreIdentity(tmp_path).forced_term == 0


@pytest.mark.parametrize("value", ["-1", "true", '"7"', "null", str(2**64)])
def test_invalid_forced_term_is_damage(tmp_path: Path, value: str) -> None:
    text = '{"store_id": "0123456789abcdef", "in_sync": true, "word_term": ' + value + "}"
    (tmp_path / "identity.json").write_text(text)
    with pytest.raises(DilocoError) as caught:
        StoreIdentity(tmp_path)
    assert caught.value.reason is Reason.STORE_CORRUPT


@pytest.mark.parametrize(
    ("defers_sync", "has_record", "is_in_doubt"),
    [(True, True, True), (True, False, False), (False, True, False)],
)
def test_restart_of_the_machine_puts_only_unsynced_rounds_in_doubt(
    tmp_path, monkeypatch, *, defers_sync, has_record, is_in_doubt
):
    StoreIdentity(tmp_path, defers_sync=defers_sync)
    if has_record:
        (record := StorePaths(tmp_path, 0).record(1, 5)).parent.mkdir(parents=True)
        record.touch()
    assert not StoreIdentity(tmp_path, defers_sync=defers_sync).may_have_lost_rounds
    monkeypatch.setattr("synchronizer_server.store.identity.boot_id", lambda: "the next boot")
    for durability_changes in (False, True):
        identity = StoreIdentity(tmp_path, defers_sync=defers_sync != durability_changes)
        assert identity.may_have_lost_rounds is is_in_doubt
    identity.mark_complete()
    assert not StoreIdentity(tmp_path).may_have_lost_rounds
