"""Transformers for text and images: RMSNorm, SwiGLU or a mixture of experts, no dropout.

For text, architecture and parameter names are those of Llama, with experts those of Mixtral, so
that what is exported is an ordinary checkpoint of these.

Parameters are always fp32; bf16 means autocast for the compute (see
``device.compute_precision``), because outer gradients against bf16 parameters lose small
differences.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from learner_client.train.hf_model import HFModel, build_hf_model
from learner_client.train.model_config import Architecture, ModelConfig

Rotary = tuple[Tensor, Tensor]
"""Cosine and sine of the angles of every position, fp32 ``[T, D / num_heads]``."""


class Linear(nn.Linear):
    """A linear layer without bias. It is uninitialized until ``build_model`` fills it."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(inputs, outputs, bias=False)

    def reset_parameters(self) -> None:
        """Does nothing, so that the global random generator is not advanced."""


class Embedding(nn.Embedding):
    """An embedding that is uninitialized until ``build_model`` fills it."""

    def reset_parameters(self) -> None:
        """Does nothing, so that the global random generator is not advanced."""


class Attention(nn.Module):
    """Multi-head self-attention; causal over text."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.num_heads = config.num_heads
        self.is_causal = config.images is None
        self.q_proj = Linear(config.hidden_size, config.hidden_size)
        self.k_proj = Linear(config.hidden_size, config.hidden_size)
        self.v_proj = Linear(config.hidden_size, config.hidden_size)
        self.o_proj = Linear(config.hidden_size, config.hidden_size)

    def forward(self, x_BTD: Tensor, rotary: Rotary | None) -> Tensor:
        """Maps ``[B, T, D]`` to ``[B, T, D]``."""
        B, T, D = x_BTD.shape
        shape = (B, T, self.num_heads, D // self.num_heads)
        q = _rotate(self.q_proj(x_BTD).view(shape).transpose(1, 2), rotary)
        k = _rotate(self.k_proj(x_BTD).view(shape).transpose(1, 2), rotary)
        v = self.v_proj(x_BTD).view(shape).transpose(1, 2)
        mixed = F.scaled_dot_product_attention(q, k, v, is_causal=self.is_causal)
        out_BTD: Tensor = self.o_proj(mixed.transpose(1, 2).reshape(B, T, D))
        return out_BTD


def _rotate(x_BHTd: Tensor, rotary: Rotary | None) -> Tensor:
    """Rotates the halves of each head's vector by its position's angles."""
    if rotary is None:
        return x_BHTd
    cosine, sine = rotary
    first, second = x_BHTd.chunk(2, dim=-1)
    turned = torch.cat((-second, first), dim=-1)
    return (x_BHTd * cosine + turned * sine).to(x_BHTd.dtype)


class SwiGLU(nn.Module):
    """Gated feed-forward layer: ``down(silu(gate(x)) * up(x))``."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.gate_proj = Linear(config.hidden_size, config.intermediate_size)
        self.up_proj = Linear(config.hidden_size, config.intermediate_size)
        self.down_proj = Linear(config.intermediate_size, config.hidden_size)

    def forward(self, x_BTD: Tensor) -> Tensor:
        """Maps ``[B, T, D]`` to ``[B, T, D]``."""
        out_BTD: Tensor = self.down_proj(F.silu(self.gate_proj(x_BTD)) * self.up_proj(x_BTD))
        return out_BTD


class Expert(nn.Module):
    """A SwiGLU under Mixtral's names: ``w2(silu(w1(x)) * w3(x))``."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.w1 = Linear(config.hidden_size, config.intermediate_size)
        self.w2 = Linear(config.intermediate_size, config.hidden_size)
        self.w3 = Linear(config.hidden_size, config.intermediate_size)

    def forward(self, x_ND: Tensor) -> Tensor:
        """Maps ``[N, D]`` to ``[N, D]``; N may be 0."""
        out_ND: Tensor = self.w2(F.silu(self.w1(x_ND)) * self.w3(x_ND))
        return out_ND


class MixtureOfExperts(nn.Module):
    """Top-k routing without a capacity, so no token is dropped (Mixtral, arXiv 2401.04088).

    Each matrix of each expert is a parameter of its own. Stacked as ``[E, ...]`` they would be
    too large to balance fragments with, and all experts would share one norm in the merge.
    """

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.k = config.experts_per_token
        self.gate = Linear(config.hidden_size, config.num_experts)
        self.experts = nn.ModuleList(Expert(config) for _ in range(config.num_experts))

    def forward(self, x_BTD: Tensor, balance_losses: list[Tensor] | None = None) -> Tensor:
        """Maps ``[B, T, D]`` to ``[B, T, D]``.

        Args:
            x_BTD: the tokens.
            balance_losses: takes this layer's load-balancing loss, a scalar fp32: E times the sum
                over experts of share of assignments times mean probability (Switch Transformer,
                arXiv 2101.03961, Eq. 4). It is 1 at an even load, E / k where k experts get all.
        """
        x_ND = x_BTD.flatten(0, 1)
        E = len(self.experts)
        with torch.autocast(x_ND.device.type, enabled=False):  # bf16 would tie close scores
            scores_NE = self.gate(x_ND.float()).softmax(-1)
        top_NK, chosen_NK = scores_NE.topk(self.k)
        loads_E = chosen_NK.flatten().bincount(minlength=E)
        if balance_losses is not None:
            balance_losses.append(E * (loads_E / chosen_NK.numel() * scores_NE.mean(0)).sum())
        # Permute and unpermute. Unlike a scatter-add, this is deterministic on any device.
        order = chosen_NK.flatten().argsort(stable=True)
        copies = x_ND[:, None].expand(-1, self.k, -1).flatten(0, 1)
        parts = copies.index_select(0, order).split_with_sizes(loads_E.tolist())
        # An expert without tokens runs too, so that every parameter has a gradient in every step.
        outputs = torch.cat([expert(x) for expert, x in zip(self.experts, parts, strict=True)])
        out_NKD = outputs.index_select(0, order.argsort()).view(len(x_ND), self.k, -1)
        weights_NK: Tensor = top_NK / top_NK.sum(-1, keepdim=True)
        return (weights_NK[..., None] * out_NKD).sum(1).view_as(x_BTD)


class Block(nn.Module):
    """One transformer block: attention and feed-forward, each after its norm, each added back."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.input_layernorm = nn.RMSNorm(config.hidden_size, eps=config.norm_epsilon)
        self.self_attn = Attention(config)
        self.post_attention_layernorm = nn.RMSNorm(config.hidden_size, eps=config.norm_epsilon)
        self.is_sparse = config.num_experts > 0
        if self.is_sparse:
            self.block_sparse_moe = MixtureOfExperts(config)
        else:
            self.mlp = SwiGLU(config)

    def forward(
        self, x_BTD: Tensor, rotary: Rotary | None, balance_losses: list[Tensor] | None
    ) -> Tensor:
        """Maps ``[B, T, D]`` to ``[B, T, D]``; see `MixtureOfExperts` for ``balance_losses``."""
        attended_BTD: Tensor = self.self_attn(self.input_layernorm(x_BTD), rotary)
        x_BTD = x_BTD + attended_BTD
        normed = self.post_attention_layernorm(x_BTD)
        out_BTD: Tensor = (
            self.block_sparse_moe(normed, balance_losses) if self.is_sparse else self.mlp(normed)
        )
        return x_BTD + out_BTD


class Decoder(nn.Module):
    """Embedding, blocks and last norm; a module of its own for the names of its parameters."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.embed_tokens = Embedding(config.vocab_size, config.hidden_size)
        self.layers = nn.ModuleList(Block(config) for _ in range(config.num_layers))
        self.norm = nn.RMSNorm(config.hidden_size, eps=config.norm_epsilon)
        cosine, sine = _rotary_tables(config)
        self.register_buffer("cosine", cosine, persistent=False)
        self.register_buffer("sine", sine, persistent=False)

    def forward(self, tokens_BT: Tensor, balance_losses: list[Tensor] | None = None) -> Tensor:
        """Maps int64 token ids ``[B, T]`` to hidden states ``[B, T, D]``."""
        T = tokens_BT.shape[1]
        rotary = self.get_buffer("cosine")[:T], self.get_buffer("sine")[:T]
        x_BTD: Tensor = self.embed_tokens(tokens_BT)
        for block in self.layers:
            x_BTD = block(x_BTD, rotary, balance_losses)
        hidden_BTD: Tensor = self.norm(x_BTD)
        return hidden_BTD


def _rotary_tables(config: ModelConfig) -> tuple[Tensor, Tensor]:
    width = config.hidden_size // config.num_heads
    rates = config.rope_theta ** (-torch.arange(0, width, 2, dtype=torch.float64) / width)
    angles = torch.outer(torch.arange(config.sequence_length, dtype=torch.float64), rates)
    angles = torch.cat((angles, angles), dim=-1)
    return angles.cos().float(), angles.sin().float()


class Transformer(nn.Module):
    """The language model. With tied embeddings, it has no ``lm_head``."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.config = config
        self.model = Decoder(config)
        self.lm_head = (
            None if config.tie_embeddings else Linear(config.hidden_size, config.vocab_size)
        )

    def forward(self, tokens_BT: Tensor, balance_losses: list[Tensor] | None = None) -> Tensor:
        """Maps int64 token ids ``[B, T]`` to logits ``[B, T, V]`` for the token after each.

        T is at most ``config.sequence_length``. ``balance_losses`` takes the load-balancing loss
        of every block with experts.
        """
        assert tokens_BT.shape[1] <= self.config.sequence_length, tokens_BT.shape
        hidden_BTD = self.model(tokens_BT, balance_losses)
        head = self.model.embed_tokens if self.lm_head is None else self.lm_head
        return F.linear(hidden_BTD, head.weight)


class VisionTransformer(nn.Module):
    """An image classifier (ViT, arXiv 2010.11929) of the same blocks.

    Positions are learned, and the mean over the patches stands in for a class token
    (arXiv 2205.01580).
    """

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        assert config.images is not None, "see empty_model"
        self.config = config
        num_patches = config.patches_per_side**2
        self.embed_patches = Linear(config.images.num_values // num_patches, config.hidden_size)
        self.embed_positions = Embedding(num_patches, config.hidden_size)
        self.layers = nn.ModuleList(Block(config) for _ in range(config.num_layers))
        self.norm = nn.RMSNorm(config.hidden_size, eps=config.norm_epsilon)
        self.classifier = Linear(config.hidden_size, config.vocab_size)

    def forward(self, pixels_BHWC: Tensor, balance_losses: list[Tensor] | None = None) -> Tensor:
        """Maps uint8 pixels ``[B, height, width, channels]`` to logits ``[B, classes]``."""
        B, H, W, C = pixels_BHWC.shape
        side = self.config.patches_per_side
        grid = pixels_BHWC.reshape(B, side, H // side, side, W // side, C).transpose(2, 3)
        patches = grid.reshape(B, side * side, -1) / 127.5 - 1.0
        x_BTD = self.embed_patches(patches) + self.embed_positions.weight
        for block in self.layers:
            x_BTD = block(x_BTD, None, balance_losses)
        logits: Tensor = self.classifier(self.norm(x_BTD).mean(1))
        return logits


Model = Transformer | VisionTransformer | HFModel


def token_loss(
    model: Model, inputs: Tensor, targets: Tensor, balance_losses: list[Tensor] | None = None
) -> Tensor:
    """Returns the mean cross-entropy in nats per target, a scalar fp32 with gradient."""
    logits = model(inputs, balance_losses)
    return F.cross_entropy(logits.flatten(0, -2).float(), targets.flatten())


def empty_model(config: ModelConfig) -> Model:
    """Returns the model of a configuration, with parameters that are yet to be filled."""
    return VisionTransformer(config) if config.images else Transformer(config)


def build_model(config: ModelConfig | Architecture, seed: int) -> Model:
    """Builds the model on the CPU in fp32; equal arguments give equal parameters, bit for bit.

    Matrices are normal with deviation 1/sqrt(inputs), those that write into the residual
    stream divided by sqrt(2 * num_layers) more, so that its size does not grow with depth; the
    embedding has deviation 0.02, which makes the first loss ln(vocab_size). A Hugging Face model
    has its own initialization.
    """
    if isinstance(config, Architecture):
        return build_hf_model(config, seed)
    model = empty_model(config)
    generator = torch.Generator().manual_seed(seed)
    residual_scale = (2 * config.num_layers) ** -0.5
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if parameter.dim() == 1:
                parameter.fill_(1.0)
                continue
            deviation = parameter.shape[1] ** -0.5
            if name.endswith(("embed_tokens.weight", "lm_head.weight", "classifier.weight")):
                deviation = 0.02
            elif name == "embed_positions.weight":
                deviation = 1.0  # As large as the patches, which mean little without a position.
            elif name.endswith(("o_proj.weight", "down_proj.weight", "w2.weight")):
                deviation *= residual_scale
            parameter.normal_(0.0, deviation, generator=generator)
    return model


@contextmanager
def evaluating(model: Model) -> Iterator[torch.device]:
    """Yields the model's device, and keeps the model in evaluation mode until the block ends."""
    was_training = model.training
    try:
        yield next(model.eval().parameters()).device
    finally:
        model.train(was_training)
