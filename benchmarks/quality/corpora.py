"""The data of each model of `make quality`, from files that its environment already has."""

import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import torch

from benchmarks.paper.training import MILLION, ONE_LAYER, SEQUENCE_LENGTH, WIDE
from benchmarks.quality.runs import (
    CONVNET,
    DENSE,
    DISTILGPT2,
    EXPERTS,
    FINE_TUNED,
    LONG_MODELS,
    LORA,
    MLP,
    MOE,
    NARROW_TASKS,
    SGD,
    SMALL,
    VISION,
)
from learner_client.train.corpus import Corpus, open_corpus, write_corpus
from learner_client.train.images import write_image_corpus
from learner_client.train.tokenizer import ByteTokenizer

MIN_TEXT_BYTES: Final = 10_000_000
_LEFT_OUT: Final = ("test", "site-packages", "dist-packages", "config-", "_sysconfigdata")
"""Standard library files that are malformed on purpose or differ between installations."""
_TORCH_PACKAGES: Final = ("autograd", "distributed", "fx", "nn", "optim", "utils")
_MORE_TORCH_PACKAGES: Final = ("_dynamo", "_functorch", "_inductor", "ao", "onnx")
_MIN_LONG_BYTES: Final = 26_000_000
"""For 20M tokens. A shrunken island skips part of each batch, and some learners fail less."""


def _standard_library() -> list[str]:
    root = Path(sysconfig.get_path("stdlib"))
    paths = (x.relative_to(root) for x in sorted(root.rglob("*.py")))
    return [str(root / x) for x in paths if not any(p.startswith(_LEFT_OUT) for p in x.parts)]


def torch_files(pattern: str, *folders: str) -> list[str]:
    """Returns the files below these folders of the installed torch that are not empty, sorted."""
    root = Path(torch.__file__).parent
    return sorted(str(x) for f in folders for x in (root / f).rglob(pattern) if x.stat().st_size)


def write_text(sources: Sequence[str], folder: Path, held_out: float) -> Corpus:
    """Writes and opens a corpus of bytes, of which the share ``held_out`` is not trained on."""
    write_corpus(
        sources,
        folder,
        ByteTokenizer(),
        sequence_length=SEQUENCE_LENGTH,
        held_out_fraction=held_out,
    )
    return open_corpus(folder)


def _long_text(sources: Sequence[str], folder: Path, min_bytes: int = MIN_TEXT_BYTES) -> Corpus:
    text = write_text(sources, folder, 0.01)
    if (size := text.info.num_tokens) < min_bytes:
        raise ValueError(
            f"the text has {size:,} bytes; give {min_bytes / 1e6:g} MB or more with --data"
        )
    return text


def write_corpora(folder: Path, sources: Sequence[str]) -> dict[str, Corpus]:
    """Returns the corpus of each preset. The default text is Python's standard library.

    Raises:
        ValueError: the text is too short, or as `write_corpus`.
    """
    text = _long_text(sources or _standard_library(), folder / "text")
    write_image_corpus((), folder / "images")
    return {DENSE: text, WIDE: text, MOE: text, VISION: open_corpus(folder / "images")}


def write_pinned_corpora(folder: Path, sources: Sequence[str]) -> dict[str, Corpus]:
    """The same for the studies, from torch's sources, which the lock file pins."""
    text = _long_text(sources or torch_files("*.py", *_TORCH_PACKAGES), folder / ONE_LAYER)
    headers = torch_files("*.h", "include/c10/core", "include/c10/util")
    other = write_text(headers, folder / FINE_TUNED, 0.05)
    write_image_corpus((), folder / CONVNET)
    return {
        **dict.fromkeys((ONE_LAYER, MILLION, SMALL, EXPERTS, SGD, MLP, *NARROW_TASKS), text),
        **dict.fromkeys((FINE_TUNED, LORA, DISTILGPT2), other),
        CONVNET: open_corpus(folder / CONVNET),
    }


def write_long_corpora(folder: Path, sources: Sequence[str]) -> dict[str, Corpus]:
    """The same for the runs that never repeat their data, from 31 MB of torch's sources."""
    sources = sources or torch_files("*.py", *_TORCH_PACKAGES, *_MORE_TORCH_PACKAGES)
    return dict.fromkeys(LONG_MODELS, _long_text(sources, folder / "text", _MIN_LONG_BYTES))
