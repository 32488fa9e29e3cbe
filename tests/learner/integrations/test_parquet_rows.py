"""examples/parquet_rows.py feeds a shuffle by blocks from a bounded cache that workers share."""

import datetime
import itertools
import pickle
from types import SimpleNamespace
from unittest import mock

import pyarrow
import pytest
from pyarrow import parquet
from torch.utils.data import DataLoader

from examples.parquet_rows import ParquetRows
from learner_client.integrations.loading import FleetBatchSampler, Source
from tests.support.documents import blocks, page
from tests.support.learner.learner_kit import started
from tests.support.learner.parquet_files import write_files

GROUP_BYTES = 11_000
"""A little more than a cached row group takes."""


class LoggedRows(ParquetRows):
    def _fetch(self, group):
        with (self._cache / "fetched").open("a") as log:
            log.write(f"{group}\n")
        return super()._fetch(group)


@pytest.mark.parametrize("num_groups", [0, 3])
def test_unequal_files_count_in_order_and_the_cache_keeps_its_limit(tmp_path, num_groups):
    pattern = write_files(tmp_path, [25, 0, 3, 40])
    rows = ParquetRows(pattern, cache=tmp_path / "cache", cache_bytes=num_groups * GROUP_BYTES)
    assert [x["id"] for x in rows] == list(range(68))
    assert len(list(tmp_path.glob("cache/*.arrow"))) == max(num_groups, 1)
    assert len(rows._mapped) <= num_groups + 2
    assert rows[0]["id"] == 0


def test_the_cache_leaves_half_of_a_small_volume_free(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=4 * GROUP_BYTES))
    rows = ParquetRows(write_files(tmp_path, [68]), cache=tmp_path / "cache", cache_bytes=4 << 30)
    assert [x["id"] for x in rows] == list(range(68))
    assert len(list(tmp_path.glob("cache/*.arrow"))) == 2


def test_a_cache_does_not_serve_the_rows_of_a_replaced_file(tmp_path):
    for first in (0, 1000):
        pattern = write_files(tmp_path, [10 + first], first)
        assert ParquetRows(pattern, cache=tmp_path / "cache", cache_bytes=10**6)[0]["id"] == first


def test_a_pattern_without_files_is_refused(tmp_path):
    with pytest.raises(FileNotFoundError, match="no file matches"):
        ParquetRows(f"{tmp_path}/*.parquet", cache=tmp_path, cache_bytes=1)


def test_the_guides_lines_read_parquet_files(tmp_path):
    [code] = (x for x in blocks(page("guide")) if "ParquetRows" in x)
    code = code.replace("s3://bucket/web/*.parquet", write_files(tmp_path, [30, 50]))
    code = code.replace("/dev/shm/web", str(tmp_path / "cache"))
    names = {x.__name__: x for x in (ParquetRows, FleetBatchSampler, Source)}
    with started(tmp_path / "learner") as (learner, _):
        exec(code, names := names | {"island": learner, "args": SimpleNamespace(batch=8)})
        batch = next(iter(DataLoader(names["rows"], batch_sampler=names["sampler"])))
    assert len(set(batch["id"].tolist())) == 8


@pytest.mark.integration
def test_the_workers_of_a_loader_fetch_each_row_group_once(tmp_path):
    cache = tmp_path / "cache"
    rows = LoggedRows(write_files(tmp_path, [800, 2400]), cache=cache, cache_bytes=16 * GROUP_BYTES)
    with started(tmp_path / "learner") as (learner, _):
        sampler = FleetBatchSampler(learner, {"web": Source(rows, block_size=20, open_blocks=4)}, 8)
        batches = list(itertools.islice(sampler, 30))
    loader = DataLoader(rows, batch_sampler=batches, num_workers=2, multiprocessing_context="fork")
    assert [x["id"].tolist() for x in loader] == batches
    fetched = (cache / "fetched").read_text().split()
    assert len(set(fetched)) == len(fetched) == 24


def test_rows_have_the_values_and_types_that_pyarrow_gives(tmp_path):
    columns = {
        "text": ["", "", "naïve ✓", "x", None, "y"],
        "count": pyarrow.array([2**64 - 1, 0, 1, None, 2, 3], pyarrow.uint64()),
        "kind": pyarrow.array(list("abacab")).dictionary_encode(),
        "ids": [[1, 2], [], [3], None, [4], [5]],
        "day": [datetime.date(2020, 1, 1 + x) for x in range(6)],
    }
    parquet.write_table(pyarrow.table(columns), tmp_path / "a.parquet", row_group_size=2)
    rows = ParquetRows(f"{tmp_path}/*.parquet", cache=tmp_path / "cache", cache_bytes=10**6)
    assert repr(list(rows)) == repr(parquet.read_table(tmp_path / "a.parquet").to_pylist())


def test_a_cache_of_many_files_keeps_its_limit_and_is_seldom_listed(tmp_path):
    pattern = write_files(tmp_path, [1200])
    rows = ParquetRows(pattern, cache=tmp_path / "cache", cache_bytes=40 * GROUP_BYTES)
    with mock.patch.object(rows, "_evict", wraps=rows._evict) as evict:
        for index in range(0, 1200, 10):
            assert rows[index]["id"] == index
            assert sum(x.stat().st_size for x in tmp_path.glob("cache/*.arrow")) <= 40 * GROUP_BYTES
            assert len(rows._mapped) <= 50
    assert evict.call_count < 20


def test_a_data_set_that_has_read_rows_can_go_to_a_spawned_worker(tmp_path):
    rows = ParquetRows(write_files(tmp_path, [20]), cache=tmp_path / "cache", cache_bytes=10**6)
    assert rows[3] == pickle.loads(pickle.dumps(rows))[3]
