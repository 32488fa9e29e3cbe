"""The tensors of a Llama model of any size."""

from typing import Final

from decoupled_diloco.layout import Role, TensorSpec

EMBEDDING: Final = "model.embed_tokens.weight"
LAYER_OF_8B: Final = "layer-of-8B"

_WIDTH: Final = 2048
_VOCABULARY: Final = 128_256
_NUM_LAYERS: Final = 8
_WIDTH_MULTIPLE: Final = 32


def llama(millions: float) -> list[TensorSpec]:
    """Returns the bf16 tensors of a model with at least so many million parameters.

    At 1,000 they have the shapes of Llama 3.2 1B, with 8 layers and an output head that is not tied
    to the embedding. Other sizes scale the width and the vocabulary together.
    """
    width = _WIDTH_MULTIPLE
    while num_parameters(tensors := _tensors(width)) < 1e6 * millions:
        width += _WIDTH_MULTIPLE
    return tensors


def tensors_of(model: str) -> list[TensorSpec]:
    """Returns the tensors of `LAYER_OF_8B`, or else `llama` for a number of millions."""
    if model != LAYER_OF_8B:
        return llama(float(model))
    return [x for x in decoder(4096, 14336, 1, _VOCABULARY) if ".layers." in x.name]


def num_parameters(tensors: list[TensorSpec]) -> int:
    """Returns the number of elements in all tensors."""
    return sum(x.num_elements for x in tensors)


def _tensors(width: int) -> list[TensorSpec]:
    return decoder(width, 4 * width, _NUM_LAYERS, _VOCABULARY * width // _WIDTH)


def decoder(width: int, hidden: int, num_layers: int, vocabulary: int) -> list[TensorSpec]:
    """Returns the bf16 tensors of a model with these sizes. ``hidden`` is that of the MLP."""
    table = vocabulary, width
    layer = {
        "input_layernorm": (width,),
        "self_attn.q_proj": (width, width),
        "self_attn.k_proj": (width // 4, width),
        "self_attn.v_proj": (width // 4, width),
        "self_attn.o_proj": (width, width),
        "post_attention_layernorm": (width,),
        "mlp.gate_proj": (hidden, width),
        "mlp.up_proj": (hidden, width),
        "mlp.down_proj": (width, hidden),
    }
    body = {f"model.layers.{i}.{k}": v for i in range(num_layers) for k, v in layer.items()}
    body |= {"model.norm": (width,), "lm_head": table}
    return [
        TensorSpec(name=EMBEDDING, shape=table, dtype="bfloat16", role=Role.EMBEDDING),
        *(TensorSpec(name=f"{k}.weight", shape=v, dtype="bfloat16") for k, v in body.items()),
    ]
