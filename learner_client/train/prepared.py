"""Uses a corpus that was prepared elsewhere, in a shared folder or in object storage."""

import dataclasses
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.text import without_credentials
from learner_client.train.corpus import (
    INDEXED,
    INFO_FILE,
    AddFiles,
    CorpusInfo,
    new_corpus,
    open_corpus,
    parse_info,
)
from learner_client.train.sources.streams import (
    FIRST_CONTACT_S,
    DataFile,
    is_http,
)
from learner_client.train.sources.summary import SUMMARY_FILE
from learner_client.train.tokenizer import BYTES, CONFIG_FILE, TOKENIZER_FILE, Tokenizer
from learner_client.train.tokens.assembly import HELD_OUT_FILE, TRAIN_FILE
from learner_client.train.tokens.index import DIGESTS_FILE, INDEX_FILE, ShardIndex

_COPIED: Final = (
    *(TRAIN_FILE, HELD_OUT_FILE, INDEX_FILE, DIGESTS_FILE),
    *(SUMMARY_FILE, TOKENIZER_FILE, CONFIG_FILE),
)


def prepared_info(sources: Sequence[str]) -> CorpusInfo | None:
    """Returns the description of the corpus folder that is the only source, if it is one.

    Raises:
        DilocoError: DATA_MISMATCH if it is damaged; and as `DataFile.open`.
    """
    if len(sources) != 1 or not _may_be_folder(sources[0]):
        return None
    file = _file_in(sources[0], INFO_FILE)
    if file is None or b'"num_held_out_tokens"' not in file.head():
        return None
    with file.open() as stream:
        return parse_info(stream.read(), without_credentials(sources[0]))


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
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"corpus {name} was not prepared with this run's tokenizer; give the same --tokenizer",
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


def _may_be_folder(source: str) -> bool:
    return source.endswith("/") if is_http(source) else bool(source) and "::" not in source


def _root(source: str) -> str:
    return source.rstrip("/") if "://" in source else os.path.abspath(os.path.expanduser(source))


def _file_in(source: str, name: str) -> DataFile | None:
    return DataFile.at(f"{_root(source)}/{name}").sibling(name, FIRST_CONTACT_S)
