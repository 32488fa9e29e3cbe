"""Whether a store was in sync is what its file says, also where the disk fails."""

from __future__ import annotations

from pathlib import Path

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.store.identity import StoreIdentity
from tests.support.synchronizer.store_faults import failing


def test_a_word_that_the_disk_did_not_take_does_not_count_and_is_tried_again(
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


def test_an_operators_word_outlives_the_process_and_one_that_was_not_kept_does_not_count(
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


@pytest.mark.parametrize("word", ["-1", "true", '"7"', "null", str(2**64)])
def test_a_word_that_is_no_term_is_damage(tmp_path: Path, word: str) -> None:
    text = '{"store_id": "0123456789abcdef", "in_sync": true, "word_term": ' + word + "}"
    (tmp_path / "identity.json").write_text(text)
    with pytest.raises(DilocoError) as caught:
        StoreIdentity(tmp_path)
    assert caught.value.reason is Reason.STORE_CORRUPT
