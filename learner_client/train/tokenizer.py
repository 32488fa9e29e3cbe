"""Tokenizers: raw UTF-8 bytes by default, a Hugging Face ``tokenizer.json`` as an extra."""

import functools
import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from decoupled_diloco import presence
from decoupled_diloco.errors import Reason, UsageError, invalid
from learner_client.errors import import_extra
from learner_client.train.hub import find_files, invalid_source, read_object

BYTES: Final = "bytes"
"""The setting that chooses the byte tokenizer."""

TOKENIZER_FILE: Final = "tokenizer.json"
"""Name under which a Hugging Face tokenizer is kept beside a corpus or a model."""

CONFIG_FILE: Final = "tokenizer_config.json"
_SPECIAL_TOKENS_FILE: Final = "special_tokens_map.json"
_TEMPLATE_FILE: Final = "chat_template.jinja"
_COMPANIONS: Final = (CONFIG_FILE, _SPECIAL_TOKENS_FILE, _TEMPLATE_FILE)
_END_OF_TEXT: Final = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[EOS]", "[SEP]")
"""Usual names of the end-of-text token, for a tokenizer whose configuration names none."""

TokenArray = npt.NDArray[np.uint32]


class ByteTokenizer:
    """One token per byte of UTF-8: ids 0 to 255, no file, no training."""

    name: Final = BYTES
    vocab_size: Final = 256
    end_of_text: Final = None

    def encode(self, text: str) -> TokenArray:
        """Returns the bytes of ``text``, one id each."""
        return np.frombuffer(text.encode(), dtype=np.uint8).astype(np.uint32)

    def encode_batch(self, texts: Sequence[str]) -> list[TokenArray]:
        """Encodes each of several texts."""
        return [self.encode(text) for text in texts]

    def decode(self, ids: Iterable[int]) -> str:
        """Returns the text of ``ids``; a cut or foreign byte becomes U+FFFD."""
        return bytes(map(int, ids)).decode(errors="replace")

    def save(self, folder: Path) -> None:
        """Writes an equivalent Hugging Face tokenizer."""
        (folder / TOKENIZER_FILE).write_bytes(_byte_level_tokenizer())
        _write_config(folder, {"eos_token": _END_OF_TEXT[0]})


@functools.cache
def _byte_level_tokenizer() -> bytes:
    """Returns the ``tokenizer.json`` of a byte-level BPE without merges, whose ids are the bytes.

    Evaluation tools need an end-of-text token. It takes the id of NUL, which no corpus contains.
    """
    # The byte-level alphabet keeps the printable characters and moves the others above 255.
    printable = {*range(33, 127), *range(161, 173), *range(174, 256)}
    moved = [byte for byte in range(256) if byte not in printable]
    names = [chr(x if x in printable else 256 + moved.index(x)) for x in range(256)]
    names[0] = end = _END_OF_TEXT[0]
    off = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    options = dict.fromkeys(("add_prefix_space", "trim_offsets", "use_regex"), False)
    level = {"type": "ByteLevel", **options}
    vocab = {name: byte for byte, name in enumerate(names)}
    document = {
        "version": "1.0",
        "added_tokens": [{"id": 0, "content": end, "special": True, **off}],
        "pre_tokenizer": level,
        "decoder": level,
        "model": {"type": "BPE", "unk_token": end, "vocab": vocab, "merges": []},
    }
    return json.dumps(document, indent=1).encode()


def _write_config(folder: Path, config: Mapping[str, Any]) -> None:
    # The generic class uses tokenizer.json as it is. That of a model type would rebuild parts of
    # it, and could then give other ids than the model was trained on.
    generic = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_input_names": ["input_ids", "attention_mask"],
    }
    values = {"clean_up_tokenization_spaces": False, **config, **generic}
    values.pop("auto_map", None)
    (folder / CONFIG_FILE).write_text(json.dumps(values, indent=2) + "\n", encoding="utf-8")


class HFTokenizer:
    """A tokenizer of the ``tokenizers`` library, read from its ``tokenizer.json``.

    Beside a file of that very name, ``tokenizer_config.json`` and the like are read too.

    Attributes:
        name: ``hf:`` and the SHA-256 of the file.
        end_of_text: the id of ``eos_token``, or else of a token with one of the usual names.

    Raises:
        UsageError: CONFIG_INVALID if the ``tokenizers`` extra is not installed, or a file is
            missing or invalid.
    """

    def __init__(self, path: Path) -> None:
        try:
            self._content = path.read_bytes()
        except OSError as error:
            raise invalid(
                f"tokenizer file {path} cannot be read ({error.strerror}); "
                f"give a folder, a name on the Hugging Face hub, a tokenizer.json, or '{BYTES}'"
            ) from error
        self._tokenizer = _parse(path, self._content)
        self.name = f"hf:{hashlib.sha256(self._content).hexdigest()}"
        self._config = _read_config(path.parent) if path.name == TOKENIZER_FILE else {}
        self.end_of_text = self._find_end_of_text()

    def _find_end_of_text(self) -> int | None:
        for token in (self._config.get("eos_token"), *_END_OF_TEXT):
            if isinstance(token, str) and (found := self._tokenizer.token_to_id(token)) is not None:
                self._config["eos_token"] = token
                return int(found)
        return None

    @functools.cached_property
    def vocab_size(self) -> int:
        """One more than the highest token id, added tokens included."""
        return 1 + int(max(self._tokenizer.get_vocab(with_added_tokens=True).values(), default=-1))

    def encode(self, text: str) -> TokenArray:
        """Returns the token ids of ``text``, without special tokens added."""
        return self.encode_batch([text])[0]

    def encode_batch(self, texts: Sequence[str]) -> list[TokenArray]:
        """Encodes several texts in parallel."""
        # Before tokenizers 1.0, encode_batch also computes offsets, which takes longer.
        encode = getattr(self._tokenizer, "encode_batch_fast", self._tokenizer.encode_batch)
        encodings = encode(texts, add_special_tokens=False)
        return [np.asarray(encoding.ids, dtype=np.uint32) for encoding in encodings]

    def decode(self, ids: Iterable[int]) -> str:
        """Returns the text of ``ids``."""
        return str(self._tokenizer.decode([int(token) for token in ids], skip_special_tokens=False))

    def save(self, folder: Path) -> None:
        """Writes a copy of the file, and a configuration with special tokens and chat template."""
        (folder / TOKENIZER_FILE).write_bytes(self._content)
        _write_config(folder, self._config)


Tokenizer = ByteTokenizer | HFTokenizer
"""Either has these attributes:

- ``name`` goes into the corpus hash; equal names mean equal tokens.
- ``vocab_size`` is the number of token ids; every id is below it.
- ``end_of_text`` is the id that separates documents, or None if a blank line does.

Its ``save`` writes the files for `load_tokenizer` and ``AutoTokenizer``.
"""


def _read_config(folder: Path) -> dict[str, Any]:
    """Merges the files that accompany a ``tokenizer.json``."""
    files = find_files("tokenizer", str(folder), _COMPANIONS)
    config: dict[str, Any] = {}
    for name in (_SPECIAL_TOKENS_FILE, CONFIG_FILE):
        for key, value in (read_object(files[name]) if name in files else {}).items():
            is_token = key.endswith("_token") and isinstance(value, dict)
            config[key] = value.get("content") if is_token else value
    if _TEMPLATE_FILE in files:
        config["chat_template"] = files[_TEMPLATE_FILE].read_text("utf-8", errors="replace")
    return config


def _parse(path: Path, content: bytes) -> Any:  # noqa: ANN401 - a class of an optional package
    tokenizers = import_extra("tokenizers", f"tokenizer {path}", f", or use tokenizer '{BYTES}'")
    try:
        # A file that was saved for fine-tuning would cut or pad every document.
        definition = {**json.loads(content), "truncation": None, "padding": None}
        tokenizer = tokenizers.Tokenizer.from_str(json.dumps(definition))
        # From tokenizers 1.0 on, only a compiled tokenizer encodes.
        return tokenizer.compile() if hasattr(tokenizer, "compile") else tokenizer
    except Exception as error:  # the library raises bare Exception and ValueError
        raise invalid(f"{path} is not a Hugging Face tokenizer.json: {error}") from error


def build_tokenizer(setting: str) -> Tokenizer:
    """Builds ``bytes``, or the tokenizer of a ``tokenizer.json``, a folder or a name on the hub.

    Raises:
        UsageError: CONFIG_INVALID, see ``HFTokenizer`` and ``hub.find_files``.
    """
    if setting.strip().lower() in {BYTES, "byte"}:
        return ByteTokenizer()
    path = Path(setting).expanduser()
    if presence.is_file(path) or path.suffix == ".json":
        return HFTokenizer(path)
    files = find_files("tokenizer", setting, (TOKENIZER_FILE, *_COMPANIONS))
    if TOKENIZER_FILE not in files:
        raise invalid_source(
            "tokenizer",
            setting,
            f"has no {TOKENIZER_FILE}; give another --tokenizer, such as '{BYTES}', or write the "
            "file with AutoTokenizer.from_pretrained(NAME).save_pretrained(FOLDER)",
        )
    if files[TOKENIZER_FILE].read_bytes() == _byte_level_tokenizer():
        return ByteTokenizer()
    return HFTokenizer(files[TOKENIZER_FILE])


def load_tokenizer(name: str, folder: Path) -> Tokenizer | None:
    """Rebuilds the tokenizer that `save` wrote beside a corpus or a model; None without a name.

    Raises:
        UsageError: CONFIG_INVALID (see ``HFTokenizer``), DATA_MISMATCH when the file in
            ``folder`` is not the tokenizer of that name.
    """
    if not name:
        return None
    if name == BYTES:
        return ByteTokenizer()
    tokenizer = HFTokenizer(folder / TOKENIZER_FILE)
    if tokenizer.name != name:
        raise UsageError(
            Reason.DATA_MISMATCH,
            f"{folder / TOKENIZER_FILE} is not the tokenizer of this folder "
            f"({tokenizer.name} where {name} is recorded); restore the file",
        )
    return tokenizer
