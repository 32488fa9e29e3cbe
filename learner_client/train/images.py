"""Labelled images to train on: scikit-learn's digits, or ``.npz`` files of your own."""

import zipfile
import zlib
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.sources.expansion import expand
from learner_client.train.sources.streams import DataFile

DIGITS: Final = "scikit-learn digits"
_MAX_CLASSES: Final = 1 << 16

Labelled = tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]]
"""Pixels ``[N, height, width, channels]`` and labels ``[N]``."""


@dataclass(frozen=True, slots=True)
class ImageShape:
    """The size of every image of a corpus.

    Raises:
        ValueError: a size is not positive.
    """

    height: int
    width: int
    channels: int

    def __post_init__(self) -> None:
        if min(astuple(self)) <= 0:
            raise ValueError(f"{self} is not the size of an image")

    @property
    def num_values(self) -> int:
        """Pixels times channels."""
        return self.height * self.width * self.channels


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
        path=path,
    )
