"""The files beside the weights that ``from_pretrained`` reads: configuration and tokenizer.

They travel with the model's buffers, so an export needs neither the model's code nor a learner's
disk. Only the names listed here are packed or unpacked. None of them holds code or a pickle.
"""

import base64
import copy
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import zstandard
from torch import nn

from learner_client.errors import some_of

CONFIG_FILE: Final = "config.json"
GENERATION_FILE: Final = "generation_config.json"
TOKENIZER_FILES: Final = frozenset(
    {
        *("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json"),
        *("added_tokens.json", "vocab.json", "vocab.txt", "merges.txt", "bpe.codes"),
        *("tokenizer.model", "spiece.model", "sentencepiece.bpe.model", "spm.model"),
        *("source.spm", "target.spm", "normalizer.json", "tekken.json"),
        *("chat_template.jinja", "chat_template.json", "processor_config.json"),
        *("preprocessor_config.json", "video_preprocessor_config.json"),
    }
)

MAX_FILE_BYTES: Final = 64 << 20
"""For all files of a run together, which bounds what a description can make an export write."""
_MAX_CONFIG_BYTES: Final = 1 << 20


def pretrained_model(model: nn.Module) -> Any:  # noqa: ANN401 - an optional library
    """Returns the model of transformers that a module is; None for an adapter or any other."""
    inner = getattr(model, "_orig_mod", model)
    inner = vars(inner).get("inner", inner)  # The shipped trainer's wrapper has the same names.
    # Looking the class up in the package itself would import most of the library.
    library = sys.modules.get("transformers.modeling_utils")
    is_pretrained = library is not None and isinstance(inner, library.PreTrainedModel)
    # Beside an adapter, a configuration would make transformers seek the base model there.
    return inner if is_pretrained and "peft_config" not in vars(inner) else None


def pack_config(inner: Any) -> dict[str, str]:  # noqa: ANN401 - an optional library
    """Returns the configuration files of a `pretrained_model`.

    Raises:
        Exception: anything that the model's own classes raise.
    """
    config = copy.deepcopy(inner.config)
    config.architectures = [defined_class(inner).__name__]
    config.dtype = str(inner.dtype).removeprefix("torch.")
    texts = {CONFIG_FILE: config.to_json_string()}
    if inner.can_generate() and inner.generation_config is not None:
        texts[GENERATION_FILE] = inner.generation_config.to_json_string()
    return _pack({name: text.encode() for name, text in texts.items()}, _MAX_CONFIG_BYTES)


def defined_class(model: nn.Module) -> type:
    """Returns a module's class without the subclass that FSDP2 gives it."""
    return next(x for x in type(model).__mro__ if not x.__module__.startswith("torch.dist"))


def pack_tokenizer(tokenizer: Any) -> dict[str, str]:  # noqa: ANN401 - an optional library
    """Returns the files that a tokenizer or a processor saves.

    Raises:
        ValueError: they are too large, or not all of them are known.
        Exception: anything that its ``save_pretrained`` raises.
    """
    with tempfile.TemporaryDirectory() as folder:
        tokenizer.save_pretrained(folder)
        paths = sorted(Path(folder).iterdir())
        if others := [x.name for x in paths if x.name not in TOKENIZER_FILES]:
            raise ValueError(f"it saves {some_of(others)}, which a run does not carry")
        return _pack({x.name: x.read_bytes() for x in paths}, MAX_FILE_BYTES - _MAX_CONFIG_BYTES)


def _pack(files: Mapping[str, bytes], max_bytes: int) -> dict[str, str]:
    if sum(map(len, files.values())) > max_bytes:
        raise ValueError(f"its files exceed {max_bytes >> 20} MiB")
    return {name: base64.b85encode(zstandard.compress(x)).decode() for name, x in files.items()}


def unpack(packed: Mapping[str, str]) -> dict[str, bytes]:
    """Returns the contents of the known files among those that a learner has sent.

    Raises:
        ValueError: one is damaged, or they are too large.
    """
    files = {}
    room = MAX_FILE_BYTES
    for name in sorted(packed.keys() & {CONFIG_FILE, GENERATION_FILE, *TOKENIZER_FILES}):
        frame = base64.b85decode(packed[name])
        try:
            size = zstandard.frame_content_size(frame)
            if not 0 <= size <= room:
                raise ValueError(f"its files exceed {MAX_FILE_BYTES >> 20} MiB")
            files[name] = zstandard.decompress(frame)
        except zstandard.ZstdError as error:
            raise ValueError(f"{name} is damaged: {error}") from error
        room -= size
    return files
