"""Preparing a corpus, and reading leased Parquet files."""

import json
import tempfile
import time
from pathlib import Path
from typing import Final

import numpy as np
from pyarrow import parquet

from benchmarks.blocks import reading
from benchmarks.harness.process import DILOCO
from benchmarks.quality.corpora import torch_files
from benchmarks.waiting import limits
from benchmarks.waiting.limits import Wait

_NUM_FILES: Final = 7
_MEMORY: Final = Path("/dev/shm")
_NUM_WINDOWS: Final = 8

_PACK_TEXTS: Final = """
import json, os, pathlib, sys
with open(sys.argv[2], "wb") as out:
    for file in pathlib.Path(sys.argv[1]).iterdir():
        out.writelines(json.loads(line)["text"].encode() for line in file.open("rb"))
    out.flush()
    os.fsync(out.fileno())
"""


def _write_documents(folder: Path, num_bytes: int) -> None:
    """Writes JSON lines with passages of source code, whose lengths have a long tail."""
    random = np.random.default_rng(0)
    code = "".join(Path(x).read_text(encoding="utf-8") for x in torch_files("*.py", "distributed"))
    for number in range(_NUM_FILES):
        with (folder / f"{number}.jsonl").open("wb") as file:
            while file.tell() < num_bytes / _NUM_FILES:
                start = random.integers(len(code) // 2)
                text = code[start : start + 20 + int(random.lognormal(7.2, 1.0))]
                file.write(json.dumps({"id": int(start), "text": text}).encode() + b"\n")


def prepare(megabytes: int) -> Wait:
    """Times ``diloco prepare`` with the default tokenizer."""
    with tempfile.TemporaryDirectory() as data, tempfile.TemporaryDirectory() as out:
        _write_documents(Path(data), megabytes * 10**6)
        seconds = limits.time_command(*DILOCO, "prepare", f"--run-dir={out}/run", f"--data={data}")
        limit_s = limits.time_python(_PACK_TEXTS, data, f"{out}/bare")
    return Wait("prepare", f"{megabytes:,} MB", seconds, limit_s, "json, and a write")


def read_parquet(group_rows: int) -> Wait:
    """Compares the CPU time of the fleet of `reading.read_leased` with pyarrow's time."""
    block_size = 3 * group_rows + 1
    num_rows = _NUM_WINDOWS * reading.OPEN_BLOCKS * block_size
    memory = _MEMORY if _MEMORY.is_dir() else None
    with tempfile.TemporaryDirectory() as data, tempfile.TemporaryDirectory(dir=memory) as caches:
        reading.write_corpus(Path(data), num_rows, group_rows)
        rows = reading.CountedRows(
            f"{data}/*.parquet", Path(caches), block_size / reading.BLOCK_SIZE
        )
        began = time.process_time()
        num_read = sum(map(len, reading.read_leased(rows, Path(caches), block_size)))
        seconds = (time.process_time() - began) * num_rows / num_read
        began = time.process_time()
        for file in map(parquet.ParquetFile, Path(data).iterdir()):
            for number in range(file.num_row_groups):
                file.read_row_group(number, use_threads=False).to_pylist()
        limit_s = time.process_time() - began
    size = f"{num_rows:,} rows in groups of {group_rows:,}"
    return Wait("parquet", size, seconds, limit_s, "pyarrow's CPU time in order")
