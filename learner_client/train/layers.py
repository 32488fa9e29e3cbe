"""The models' layers: attention, dense and sparse feed-forward layers, and the block."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from learner_client.train.model_config import ModelConfig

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
