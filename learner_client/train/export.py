"""The trained model on disk: ``model.safetensors``, ``config.json`` and the tokenizer's files.

A preset is a Llama checkpoint, or a Mixtral checkpoint if it has experts. A Hugging Face model
keeps its architecture. Only ``load_model`` can read a vision model. The extra key
``decoupled_diloco`` in ``config.json`` holds the shape, the tokenizer, the tensors' checksum and
the run's metadata.
"""

import json
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

import msgspec
import safetensors
import safetensors.torch
import torch

from decoupled_diloco import presence
from decoupled_diloco.config.tables import from_table
from decoupled_diloco.errors import Reason, UsageError, invalid
from decoupled_diloco.files import make_private_folder, storage_errors, write_atomically, write_file
from decoupled_diloco.storage import objects
from decoupled_diloco.values.urls import Url
from learner_client.checkpoint.training_state import sha256_of
from learner_client.model.safetensors_io import LazyTensor, iter_file
from learner_client.published.export import MODEL_FILE, occupied, weights_in, write_files
from learner_client.train.hf_model import HFModel, build_hf_model
from learner_client.train.hub import read_object
from learner_client.train.model import Model, empty_model
from learner_client.train.model_config import (
    CONFIG_FILE,
    GENERATION_FILE,
    Architecture,
    ModelConfig,
)
from learner_client.train.tokenizer import Tokenizer, load_tokenizer

FORMAT_VERSION: Final = 1
_SECTION: Final = "decoupled_diloco"
_BUILT_BY_TRANSFORMERS: Final = {"library": "transformers"}
_SIZES: Final = ("vocab_size", "sequence_length")


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedModel:
    """The result of ``load_model``.

    Attributes:
        model: the model in evaluation mode, on the CPU, in fp32.
        tokenizer: the model's tokenizer, or None for a vision model or bare token ids.
    """

    model: Model
    config: ModelConfig | Architecture
    tokenizer: Tokenizer | None
    metadata: dict[str, Any]


class _Section(msgspec.Struct):
    """This project's part of ``config.json``."""

    format_version: Literal[1]
    model: dict[str, Any]
    model_sha256: str
    tokenizer: str
    metadata: dict[str, Any]


def export_model(
    model: Model, directory: Path, *, tokenizer: Tokenizer | None, metadata: Mapping[str, Any]
) -> None:
    """Writes a model so that ``load_model`` and ``from_pretrained`` can load it.

    Each file is written atomically. ``config.json`` is written last and holds the tensors'
    checksum, so a half-written export is detected.

    An older export in ``directory`` is replaced. ``metadata`` holds facts of the run, such as its
    id and its losses, as JSON values.

    Raises:
        DilocoError: DISK_FULL, STORAGE_FAILED.
    """
    if isinstance(model, HFModel):
        with storage_errors(directory, "creating"):
            make_private_folder(directory)
        write_atomically(directory / MODEL_FILE, model.save_weights)
        shape = _BUILT_BY_TRANSFORMERS | {name: getattr(model.config, name) for name in _SIZES}
    else:
        # One tensor at a time leaves its device, so the host needs no second copy of the model.
        named = model.state_dict().items()
        tensors = [LazyTensor(k, tuple(x.shape), x.dtype, x.contiguous().cpu) for k, x in named]
        write_files(directory, {MODEL_FILE: iter_file(tensors, {"format": "pt"})})
        shape = model.config.to_mapping()
    checksum = sha256_of(directory / MODEL_FILE)
    name = tokenizer.name if tokenizer else ""
    section = _Section(FORMAT_VERSION, shape, checksum, name, dict(metadata))
    describe_model(directory, model.config, tokenizer, {_SECTION: msgspec.structs.asdict(section)})


def upload_model(directory: Path, url: Url) -> None:
    """Copies the result of `export_model` to object storage, in place of its run's last upload.

    Raises:
        UsageError: CONFIG_CONFLICT if another model is there.
        DilocoError: an error of object storage.
    """
    if weights := weights_in(url):
        config = objects.read(url / CONFIG_FILE) if objects.exists(url / CONFIG_FILE) else b""
        if _origin_of(config) != _origin_of((directory / CONFIG_FILE).read_bytes()):
            raise occupied(url / min(weights))
    with storage_errors(directory, "reading"):
        paths = filter(Path.is_file, directory.iterdir())
        write_files(url, {path.name: objects.blocks_of(path) for path in paths})


def _origin_of(config: bytes) -> tuple[object, object] | None:
    """Returns the run and the corpus that a ``config.json`` names; None if it is not ours."""
    try:
        metadata = json.loads(config)[_SECTION]["metadata"]
        return metadata["run_id"], metadata["corpus_hash"]
    except ValueError, KeyError, TypeError:
        return None


def describe_model(
    directory: Path,
    config: ModelConfig | Architecture,
    tokenizer: Tokenizer | None,
    extra: Mapping[str, Any] | None = None,
) -> None:
    """Writes the files that ``from_pretrained`` needs beside the weights, ``config.json`` last.

    Raises:
        DilocoError: DISK_FULL, STORAGE_FAILED.
    """
    with storage_errors(directory, "writing"):
        if tokenizer:
            tokenizer.save(directory)
        if isinstance(config, Architecture):
            values = read_object(config.folder / CONFIG_FILE)
            if presence.is_file(config.folder / GENERATION_FILE):
                shutil.copyfile(config.folder / GENERATION_FILE, directory / GENERATION_FILE)
        else:
            values = _for_transformers(config)
            if tokenizer:
                values["eos_token_id"] = tokenizer.end_of_text
    content = json.dumps({**values, **(extra or {})}, indent=2) + "\n"
    write_file(directory / CONFIG_FILE, content)


def _for_transformers(config: ModelConfig) -> dict[str, Any]:
    if config.images:
        return {}
    values = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "vocab_size": config.vocab_size,
        "hidden_size": config.hidden_size,
        "intermediate_size": config.intermediate_size,
        "num_hidden_layers": config.num_layers,
        "num_attention_heads": config.num_heads,
        "num_key_value_heads": config.num_heads,
        "max_position_embeddings": config.sequence_length,
        "hidden_act": "silu",
        "rms_norm_eps": config.norm_epsilon,
        "rope_theta": config.rope_theta,
        "attention_bias": False,
        "mlp_bias": False,
        "tie_word_embeddings": config.tie_embeddings,
        "bos_token_id": None,
        "eos_token_id": None,
        "torch_dtype": "float32",
    }
    if config.num_experts:
        values |= {
            "architectures": ["MixtralForCausalLM"],
            "model_type": "mixtral",
            "num_local_experts": config.num_experts,
            "num_experts_per_tok": config.experts_per_token,
            "sliding_window": None,
        }
    return values


def load_model(directory: Path) -> LoadedModel:
    """Loads an exported model and verifies its checksum. Nothing in it is executed.

    Raises:
        UsageError: RUN_NOT_FOUND if a file is missing, CONFIG_INVALID if ``config.json`` has
            another origin or format, STORE_CORRUPT if the tensors are damaged, LAYOUT_MISMATCH if
            they do not match the configuration, and the errors of ``load_tokenizer``.
        DilocoError: STORAGE_FAILED.
    """
    for name in (CONFIG_FILE, MODEL_FILE):
        if not presence.is_file(directory / name):
            raise UsageError(
                Reason.RUN_NOT_FOUND,
                f"no exported model in {directory}: {name} is missing; "
                "give the model folder of a finished run",
            )
    section = _read_section(directory / CONFIG_FILE)
    with storage_errors(weights := directory / MODEL_FILE, "reading"):
        if sha256_of(weights) != section.model_sha256:
            raise _damaged(weights)
    is_preset = not _BUILT_BY_TRANSFORMERS.items() <= section.model.items()
    model = (_load_preset if is_preset else _load_hf_model)(directory, section.model)
    return LoadedModel(
        model=model.eval(),
        config=model.config,
        tokenizer=load_tokenizer(section.tokenizer, directory),
        metadata=section.metadata,
    )


def _load_preset(directory: Path, shape: Mapping[str, Any]) -> Model:
    config = from_table(ModelConfig, shape, str(directory / CONFIG_FILE))
    try:
        state = safetensors.torch.load_file(directory / MODEL_FILE)
    except (safetensors.SafetensorError, OSError) as error:
        raise _damaged(directory / MODEL_FILE) from error
    try:
        with torch.device("meta"):  # A damaged shape must not be allocated.
            empty_model(config).load_state_dict(state, assign=True)
    except RuntimeError as error:
        problem = " ".join(str(error).split())[:300]
        raise UsageError(
            Reason.LAYOUT_MISMATCH,
            f"{directory / MODEL_FILE} does not fit {CONFIG_FILE}: {problem}; export it again",
        ) from error
    model = empty_model(config)
    model.load_state_dict(state)
    return model


def _load_hf_model(directory: Path, shape: Mapping[str, Any]) -> Model:
    sizes: dict[str, Any] = {name: shape.get(name) for name in _SIZES}
    if not all(type(size) is int and size > 0 for size in sizes.values()):
        raise _foreign(directory / CONFIG_FILE)
    return build_hf_model(Architecture(folder=directory, has_weights=True, **sizes), seed=0)


def _read_section(path: Path) -> _Section:
    try:
        with storage_errors(path, "reading"):
            # A diverged run's loss is NaN, which only the standard library's parser accepts.
            return msgspec.convert(json.loads(path.read_bytes())[_SECTION], _Section)
    except (ValueError, KeyError, TypeError, RecursionError, msgspec.ValidationError) as error:
        raise _foreign(path) from error


def _foreign(path: Path) -> UsageError:
    return invalid(
        f"{path} was not written by this version of diloco (section '{_SECTION}', format "
        f"{FORMAT_VERSION}, is missing or damaged); give the model folder of a finished run"
    )


def _damaged(path: Path) -> UsageError:
    return UsageError(
        Reason.STORE_CORRUPT,
        f"{path} is damaged: its bytes are not those that {CONFIG_FILE} records; "
        "copy or export the model again",
    )
