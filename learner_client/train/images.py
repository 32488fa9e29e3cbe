"""A corpus of labelled images: scikit-learn's digits, or ``.npz`` files of your own.

The folder is that of ``corpus``. Its two files hold one record per image: the pixels, row by row
with channels last, and then the label.
"""

import zipfile
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.text import without_credentials
from learner_client.train.corpus import CorpusInfo, ImageShape, describe, new_corpus
from learner_client.train.sources.listing import expand
from learner_client.train.sources.streams import DataFile
from learner_client.train.tokens.assembly import HELD_OUT_FILE, TRAIN_FILE
from learner_client.train.tokens.index import DTYPES, dtype_for

DIGITS: Final = "scikit-learn digits"
_HELD_OUT_ONE_IN: Final = 5


_MAX_HELD_OUT: Final = 10_000

_MAX_CLASSES: Final = 1 << 16

Labelled = tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]]
"""Pixels ``[N, height, width, channels]`` and labels ``[N]``."""


def write_image_corpus(sources: Sequence[str], destination: Path) -> CorpusInfo:
    """Writes the corpus folder of a vision run; a fifth is held out, at most 10,000 images.

    Raises:
        UsageError: DATA_EMPTY with fewer than five images; see `read_images` and `new_corpus`.
    """
    images, labels = read_images(sources)
    num_held_out = min(len(images) // _HELD_OUT_ONE_IN, _MAX_HELD_OUT)
    if not num_held_out:
        raise UsageError(
            Reason.DATA_EMPTY, f"{len(images)} images are too few to hold some out; give more"
        )
    num_classes = int(labels.max()) + 1
    dtype = dtype_for(num_classes)
    records = np.column_stack((images.reshape(len(images), -1), labels.astype(dtype)))
    # Data sets come sorted by class or cycling through the classes, which would give each shard
    # classes of its own. RandomState is the generator that no release of numpy changes.
    records = records[np.random.RandomState(0).permutation(len(records))]
    held_out, train = np.split(records.astype(DTYPES[dtype], copy=False), [num_held_out])
    info = CorpusInfo(
        hash="",
        num_tokens=train.size,
        num_held_out_tokens=held_out.size,
        vocab_size=num_classes,
        dtype=dtype,
        tokenizer="",
        sources=tuple(map(without_credentials, sources)) or (DIGITS,),
        num_documents=len(images),
        images=ImageShape(*images.shape[1:]),
    )
    with new_corpus(destination) as building:
        (building / TRAIN_FILE).write_bytes(train.data)
        (building / HELD_OUT_FILE).write_bytes(held_out.data)
        return describe(building, info)


def read_images(sources: Sequence[str]) -> Labelled:
    """Reads ``.npz`` files or glob patterns into memory. Without sources, it loads the digits.

    A file holds ``images``, uint8 ``[N, height, width]`` or ``[N, height, width, channels]``, and
    ``labels``, whole numbers from 0, ``[N]``.

    Raises:
        UsageError: DATA_MISSING if a source is missing or the digits need the extra ``vision``,
            DATA_MISMATCH for a file of another kind.
    """
    if not sources:
        return _digits()
    found: dict[str, DataFile] = {}
    for source in sources:
        files, folder, _ = expand(source)
        if folder is not None:
            raise _unfit(folder, "it is a folder")
        found |= {file.identity: file for file in files}
    files = list(found.values())
    images, labels = zip(*map(_read_file, files), strict=True)
    for file, part in zip(files, images, strict=True):
        if part.shape[1:] != images[0].shape[1:]:
            raise _unfit(file.name, f"its images have another size than those of {files[0].name}")
    return np.concatenate(images), np.concatenate(labels)


def _digits() -> Labelled:
    try:
        from sklearn.datasets import load_digits  # noqa: PLC0415 - an optional extra
    except ImportError as error:
        raise UsageError(
            Reason.DATA_MISSING,
            "the default images need scikit-learn: pip install scikit-learn, "
            "or give .npz files of your own with --data",
        ) from error
    digits = load_digits()
    pixels = np.rint(digits.images[..., None] * (255 / 16))  # they come as 0 to 16
    return pixels.astype(np.uint8), digits.target.astype(np.int64)


def _read_file(source: DataFile) -> Labelled:
    path = source.name
    try:
        with (
            source.open(seekable=True) as raw,
            np.lib.npyio.NpzFile(raw, allow_pickle=False) as file,
        ):
            images = np.asarray(file["images"])
            labels = np.asarray(file["labels"])
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile, zlib.error) as error:
        raise _unfit(path, str(error)) from error
    if images.dtype != np.uint8 or images.ndim not in {3, 4} or not images.size:
        raise _unfit(path, f"images is {images.dtype} {images.shape}")
    if labels.dtype.kind not in "iu" or labels.shape != images.shape[:1]:
        raise _unfit(path, f"labels is {labels.dtype} {labels.shape} for {len(images)} images")
    if labels.min() < 0 or int(labels.max()) >= _MAX_CLASSES:
        raise _unfit(path, f"labels go from {labels.min()} to {labels.max()}")
    return images.reshape(*images.shape[:3], -1), labels.astype(np.int64)


def _unfit(path: str, why: str) -> UsageError:
    return UsageError(
        Reason.DATA_MISMATCH,
        f"a vision model cannot train on {path}: {why}; give .npz files with 'images' (uint8 "
        f"[N, height, width] or with channels last) and 'labels' ([N], 0 to {_MAX_CLASSES - 1})",
    )
