"""A corpus of labelled images, and the choice between it and one of text.

The folder is that of ``corpus``. Its two files hold one record per image: the pixels, row by row
with channels last, and then the label.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.text import without_credentials
from learner_client.train.corpus import CorpusInfo, describe, new_corpus, write_corpus
from learner_client.train.images import DIGITS, ImageShape, read_images
from learner_client.train.model_source import ModelSource
from learner_client.train.prepared import adopt_corpus, prepared_info
from learner_client.train.presets import preset_named
from learner_client.train.settings import TrainSettings
from learner_client.train.tokenizer import build_tokenizer
from learner_client.train.tokens.assembly import HELD_OUT_FILE, TRAIN_FILE
from learner_client.train.tokens.shards import DTYPES, dtype_for

_HELD_OUT_ONE_IN: Final = 5
_MAX_HELD_OUT: Final = 10_000


def write_corpus_for(
    trainer: TrainSettings,
    sources: Sequence[str],
    destination: Path,
    **options: Any,  # noqa: ANN401 - those of write_corpus
) -> CorpusInfo:
    """Writes a run's data folder.

    Raises like `write_corpus`, `write_image_corpus`, `adopt_corpus` and `ModelSource`.
    """
    prepared = prepared_info(sources)
    has_images = bool(preset_named(trainer.preset).patches_per_side)
    for name in ("data_weights", "held_out_data"):
        if options.get(name) and (prepared or has_images):
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{name} does not apply to images or to a prepared corpus; leave it out",
            )
    if has_images and not prepared:
        return write_image_corpus(sources, destination)
    model = ModelSource(trainer) if trainer.architecture else None
    tokenizer = build_tokenizer(trainer.tokenizer)
    if model:
        if not model.has_own_tokenizer:
            model.check_vocabulary(tokenizer.vocab_size)
        options["add_files"] = model.save
    if prepared:
        return adopt_corpus(sources[0], prepared, destination, tokenizer, options.get("add_files"))
    length = trainer.sequence_length
    return write_corpus(sources, destination, tokenizer, sequence_length=length, **options)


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
