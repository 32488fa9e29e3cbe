"""Writes a run's data folder: from text, from images, or from a corpus prepared elsewhere."""

import dataclasses
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.errors import UsageError, conflict
from decoupled_diloco.text import without_credentials
from learner_client.train.corpus import (
    INDEXED,
    INFO_FILE,
    AddFiles,
    CorpusInfo,
    new_corpus,
    open_corpus,
    parse_info,
    write_corpus,
)
from learner_client.train.images import write_image_corpus
from learner_client.train.model_source import ModelSource
from learner_client.train.settings import TrainSettings, preset_named
from learner_client.train.sources.streams import FIRST_CONTACT_S, DataFile, is_http
from learner_client.train.sources.summary import SUMMARY_FILE
from learner_client.train.tokenizer import (
    BYTES,
    CONFIG_FILE,
    TOKENIZER_FILE,
    Tokenizer,
    build_tokenizer,
)
from learner_client.train.tokens.assembly import HELD_OUT_FILE, TRAIN_FILE
from learner_client.train.tokens.index import DIGESTS_FILE, INDEX_FILE, ShardIndex

_COPIED: Final = (
    *(TRAIN_FILE, HELD_OUT_FILE, INDEX_FILE, DIGESTS_FILE),
    *(SUMMARY_FILE, TOKENIZER_FILE, CONFIG_FILE),
)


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
            raise conflict(f"{name} does not apply to images or to a prepared corpus; leave it out")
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


def prepared_info(sources: Sequence[str]) -> CorpusInfo | None:
    """Returns the description of the corpus folder that is the only source, if it is one.

    Raises:
        DilocoError: DATA_MISMATCH if it is damaged; and as `DataFile.open`.
    """
    source = sources[0] if len(sources) == 1 else ""
    may_be_folder = source.endswith("/") if is_http(source) else source and "::" not in source
    file = _file_in(source, INFO_FILE) if may_be_folder else None
    if file is None or b'"num_held_out_tokens"' not in file.head():
        return None
    with file.open() as stream:
        return parse_info(stream.read(), without_credentials(source))


def adopt_corpus(
    source: str,
    info: CorpusInfo,
    destination: Path,
    tokenizer: Tokenizer,
    add_files: AddFiles | None,
) -> CorpusInfo:
    """Writes a corpus folder with the hash of a prepared one. Its shards stay where they are.

    Raises:
        UsageError: CONFIG_CONFLICT if the run names another tokenizer; and as `open_corpus`.
    """
    name = without_credentials(source)
    if tokenizer.name not in {BYTES, info.tokenizer}:
        raise conflict(
            f"corpus {name} was not prepared with this run's tokenizer; give the same --tokenizer"
        )
    info = dataclasses.replace(info, sources=(name,))
    with new_corpus(destination) as building:
        for part in _COPIED:
            if file := _file_in(source, part):
                with file.open() as stream, (building / part).open("wb") as copy:
                    shutil.copyfileobj(stream, copy)
        (building / INFO_FILE).write_text(info.to_json(), encoding="utf-8")
        try:
            corpus = open_corpus(building)
        except UsageError as error:
            raise UsageError(error.reason, error.message.replace(str(building), name)) from error
        if info.format_version == INDEXED:
            index = ShardIndex.load(building)
            root = _root(name)
            shards = [
                dataclasses.replace(x, location=f"{root}/{x.location}") if x.is_in_folder else x
                for x in index.shards
            ]
            ShardIndex(building, shards, index.shares).save()
        if add_files:
            add_files(building, info, corpus.tokenizer())
    return info


def _root(source: str) -> str:
    return source.rstrip("/") if "://" in source else os.path.abspath(os.path.expanduser(source))


def _file_in(source: str, name: str) -> DataFile | None:
    return DataFile.at(f"{_root(source)}/{name}").sibling(name, FIRST_CONTACT_S)
