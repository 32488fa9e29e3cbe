"""Writes Python's documentation as Parquet: one file to train on, and one for lm-eval to score."""

from pathlib import Path

import pyarrow
from pyarrow import parquet

from learner_client.train.python_docs import python_docs

texts = [text for text in python_docs() if 300 < len(text) < 600]
Path("pydocs").mkdir(exist_ok=True)
splits = {"test": texts[::4], "train": [x for index, x in enumerate(texts) if index % 4]}
for name, split in splits.items():
    parquet.write_table(pyarrow.table({"text": split}), f"pydocs/{name}.parquet")
    print(f"pydocs/{name}.parquet: {len(split)} documents")
