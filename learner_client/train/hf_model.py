"""Builds a causal language model with transformers, for the shipped trainer."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, Self

import torch
from torch import Tensor, nn

from decoupled_diloco.errors import UsageError, invalid
from learner_client.errors import import_extra, some_of
from learner_client.train.hub import read_object
from learner_client.train.model_config import CONFIG_FILE, Architecture

_SHARED_WITH_INNER: Final = ("_modules", "_parameters", "_buffers", "_non_persistent_buffers_set")
_ONE_FILE: Final = 1 << 62


class HFModel(nn.Module):
    """Gives a model of transformers the interface of ``Transformer``.

    The two share their submodules, so parameters keep their own names in the store and in exports.
    Dropout is always off, because a replay cannot reproduce a learner's random numbers.
    """

    inner: Any

    def __init__(self, inner: Any, config: Architecture) -> None:  # noqa: ANN401 - an optional class
        super().__init__()
        self.config = config
        # Assigning the attribute would register a submodule, and prefix every name.
        vars(self).update({name: vars(inner)[name] for name in _SHARED_WITH_INNER}, inner=inner)
        inner.eval()

    def train(self, mode: bool = True) -> Self:
        """Records the mode, and leaves the submodules in evaluation mode."""
        self.training = mode
        return self

    def forward(self, tokens_BT: Tensor, balance_losses: list[Tensor] | None = None) -> Tensor:
        """Maps token ids ``[B, T]`` to logits ``[B, T, V]``; see ``Transformer.forward``."""
        is_routed = hasattr(self.inner.config, "output_router_logits")
        options = {"output_router_logits": balance_losses is not None} if is_routed else {}
        output = self.inner(input_ids=tokens_BT, use_cache=False, return_dict=True, **options)
        if balance_losses is not None and isinstance(output.get("aux_loss"), Tensor):
            balance_losses.append(output["aux_loss"])
        logits: Tensor = output["logits"]
        return logits

    def hidden_matrices(self) -> list[nn.Parameter]:
        """Returns the matrices other than embeddings and the output head."""
        outer = [x for x in self.modules() if isinstance(x, nn.Embedding)]
        outer += filter(None, [self.inner.get_output_embeddings()])
        excluded = {parameter for module in outer for parameter in module.parameters()}
        return [x for x in self.parameters() if x.dim() == 2 and x not in excluded]

    def save_weights(self, path: Path) -> None:
        """Writes one safetensors file with the names that checkpoints of this model use."""
        with tempfile.TemporaryDirectory(prefix=".", dir=path.parent) as folder:
            self.inner.save_pretrained(folder, max_shard_size=_ONE_FILE)
            os.replace(Path(folder, "model.safetensors"), path)


def build_hf_model(architecture: Architecture, seed: int) -> HFModel:
    """Builds the model on the CPU in fp32, from its weights or else from the seed.

    Raises:
        UsageError: CONFIG_INVALID if transformers is missing or cannot build it.
    """
    config = read_config(architecture.folder / CONFIG_FILE)
    # `diloco doctor` builds on the meta device, where weights cannot be loaded.
    if architecture.has_weights and torch.get_default_device().type != "meta":
        return HFModel(load_pretrained(architecture.folder, config, torch.float32), architecture)
    factory = import_transformers().AutoModelForCausalLM
    with torch.random.fork_rng(devices=[]), _library_errors(architecture.folder):
        torch.default_generator.manual_seed(seed)
        inner = factory.from_config(config, dtype=torch.float32, trust_remote_code=False)
    return HFModel(inner, architecture)


def import_transformers() -> Any:  # noqa: ANN401 - an optional package
    """Returns the module; raises UsageError (CONFIG_INVALID) if it is not installed."""
    transformers = import_extra("transformers", "a Hugging Face model")
    transformers.logging.disable_progress_bar()
    return transformers


def read_config(path: Path) -> Any:  # noqa: ANN401 - an optional class
    """Reads a ``config.json`` as the configuration of an unquantized model in fp32.

    Raises:
        UsageError: CONFIG_INVALID unless it describes a causal language model of transformers.
    """
    transformers = import_transformers()
    values = read_object(path)
    for key in ("auto_map", "decoupled_diloco", "torch_dtype"):
        values.pop(key, None)
    kind = values.get("model_type")
    if not isinstance(kind, str) or kind not in transformers.CONFIG_MAPPING:
        raise _unusable(
            path,
            f"transformers {transformers.__version__} has no model_type {kind!r}, and a "
            "repository's own code is never run; upgrade transformers",
        )
    if values.get("quantization_config"):
        raise _unusable(path, "it is quantized; give the original model")
    with _library_errors(path):
        config = transformers.CONFIG_MAPPING[kind].from_dict(values | {"dtype": "float32"})
    # Encoders such as BERT also have a causal head, but would see the token that they predict.
    is_encoder = type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING
    sees_target = is_encoder and not getattr(config, "is_decoder", False)
    has_causal_head = type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING
    if not has_causal_head or config.is_encoder_decoder or sees_target:
        raise _unusable(
            path,
            f"{kind} is not a causal language model; train it with `diloco run -- python SCRIPT`",
        )
    return config


def load_pretrained(folder: Path, config: Any, dtype: torch.dtype | str) -> Any:  # noqa: ANN401
    """Loads the safetensors of a folder into the model of a configuration.

    Raises:
        UsageError: CONFIG_INVALID if they are damaged or leave a parameter uninitialized.
    """
    transformers = import_transformers()
    with _library_errors(folder):
        model, report = transformers.AutoModelForCausalLM.from_pretrained(
            folder,
            config=config,
            dtype=dtype,
            # The folder's own may hold settings that save_pretrained refuses.
            generation_config=transformers.GenerationConfig(),
            use_safetensors=True,
            use_kernels=False,  # By default, transformers may download compiled code from the hub.
            trust_remote_code=False,
            ignore_mismatched_sizes=True,
            output_loading_info=True,
        )
    if unfit := sorted({*report["missing_keys"], *(x[0] for x in report["mismatched_keys"])}):
        raise _unusable(
            folder,
            f"its weights lack {some_of(unfit)} in the shapes of the configuration; give "
            "--init-from alone, or the --model that fits it",
        )
    return model


@contextmanager
def _library_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # Each architecture validates in its own way.
        raise _unusable(path, f"transformers raises {type(error).__name__}: {error}") from error


def _unusable(path: Path, why: str) -> UsageError:
    return invalid(f"the model {path} cannot be used: {why}", path=path)
