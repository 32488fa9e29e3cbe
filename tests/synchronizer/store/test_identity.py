"""A store's identity matches its file, even if a write fails."""

from pathlib import Path

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.store.identity import StoreIdentity
from tests.support.synchronizer.store_faults import failing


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
    again = StoreIdentity(tmp_path)
    assert again.forced_term == 1_000_002
    again.set_forced_term(0)
    assert StoreIdentity(tmp_path).forced_term == 0


@pytest.mark.parametrize("value", ["-1", "true", '"7"', "null", str(2**64)])
def test_invalid_forced_term_is_damage(tmp_path: Path, value: str) -> None:
    text = '{"store_id": "0123456789abcdef", "in_sync": true, "word_term": ' + value + "}"
    (tmp_path / "identity.json").write_text(text)
    with pytest.raises(DilocoError) as caught:
        StoreIdentity(tmp_path)
    assert caught.value.reason is Reason.STORE_CORRUPT


def test_the_flags_of_earlier_releases_are_ignored(tmp_path: Path) -> None:
    text = '{"store_id": "0123456789abcdef", "in_sync": false, "unsynced_in_boot": "a boot"}'
    (tmp_path / "identity.json").write_text(text)
    identity = StoreIdentity(tmp_path)
    assert (identity.store_id, identity.forced_term) == ("0123456789abcdef", 0)
