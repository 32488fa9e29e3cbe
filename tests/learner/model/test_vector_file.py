"""Published copies in a temporary file stay intact, and take a bounded amount of disk."""

import shutil
from types import SimpleNamespace

import numpy as np
import pytest

from learner_client.model.vector_file import MIN_FILED_BYTES, VectorFile, file_for_model, values_of


def test_space_is_reused_only_after_the_last_reference(tmp_path):
    file = VectorFile(tmp_path)
    kept, starts = file.add(np.arange(5, dtype=np.float32)), set()
    for value in range(20):
        newest = file.add(np.full(5, value, np.float32))
        starts.add(newest.start)
    assert starts == {5, 10}
    assert file.add(np.zeros(6, np.float32)).start == 15
    assert values_of(newest).tolist() == [19] * 5
    assert values_of(kept, 1, 3).tolist() == [1, 2, 3]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("num_bytes", "free", "is_filed"),
    [
        (MIN_FILED_BYTES, 3 * MIN_FILED_BYTES, True),
        (MIN_FILED_BYTES, 3 * MIN_FILED_BYTES - 1, False),
        (MIN_FILED_BYTES - 4, 3 * MIN_FILED_BYTES, False),
    ],
)
def test_only_a_large_model_with_room_is_filed(tmp_path, monkeypatch, num_bytes, free, is_filed):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free))
    assert (file_for_model(num_bytes // 4, tmp_path / "new") is not None) == is_filed
