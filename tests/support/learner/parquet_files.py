"""Writes small Parquet files with numbered rows."""

import itertools

import pyarrow
from pyarrow import parquet


def write_files(folder, lengths, first=0):
    for number, (start, stop) in enumerate(itertools.pairwise([0, *itertools.accumulate(lengths)])):
        ids = pyarrow.array(range(first + start, first + stop), pyarrow.int64())
        table = pyarrow.table({"id": ids, "text": ["x" * 1000] * len(ids)})
        parquet.write_table(table, folder / f"{number}.parquet", row_group_size=10)
    return f"{folder}/*.parquet"
