"""Workloads whose outer gradients have few directions, so that flattening can harm them."""

import copy
import re
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.quality.scripts import Samples, Script
from learner_client.train.settings import TrainSettings

_TOPICS: Final = ("nn/modules", "distributed/fsdp", "fx/experimental", "ao/quantization")
_OTHER_TOPIC: Final = "cuda"
"""Folders of the pinned torch, whose comments and docstrings are the classifier's text."""
_PHRASE_TOKENS: Final = 10
_PHRASES_PER_TOPIC: Final = 640
_HELD_OUT: Final = 512


def _adamw(model: nn.Module, _: TrainSettings) -> torch.optim.Optimizer:
    """Returns AdamW with PyTorch's defaults, whose weight decay reaches unused weights too."""
    return torch.optim.AdamW(model.parameters(), fused=True)


def _split(inputs: Tensor, targets: Tensor) -> tuple[Samples, Samples]:
    """Returns the training data and the held-out data."""
    return (inputs[_HELD_OUT:], targets[_HELD_OUT:]), (inputs[:_HELD_OUT], targets[:_HELD_OUT])


class _Classifier(nn.Module):
    """A BERT layer, and a new head on its first token."""

    def __init__(self, layer: nn.Module, width: int) -> None:
        super().__init__()
        self.layer: Any = copy.deepcopy(layer)
        self.head = nn.Linear(width, len(_TOPICS))

    def embed(self, hidden: Tensor) -> Tensor:
        """Maps [batch, tokens, width] to [batch, width], without computing the other tokens."""
        attention = self.layer.attention.self
        first = hidden[:, :1]
        query, key, value = (
            x.unflatten(2, (attention.num_attention_heads, -1)).transpose(1, 2)
            for x in (attention.query(first), attention.key(hidden), attention.value(hidden))
        )
        mixed = functional.scaled_dot_product_attention(query, key, value).flatten(1)
        attended = self.layer.attention.output(mixed, first[:, 0])
        output: Tensor = self.layer.feed_forward_chunk(attended)
        return output

    def forward(self, hidden: Tensor) -> Tensor:
        return self.head.forward(self.embed(hidden))


def _read_prose(folder: str) -> str:
    """Returns the distinct lines of plain words in a folder of torch's sources."""
    paths = sorted((Path(torch.__file__).parent / folder).rglob("*.py"))
    lines = (line for path in paths for line in path.read_text(encoding="utf-8").splitlines())
    prose = (line.strip(" #") for line in lines if re.fullmatch(r"[ #]*[A-Za-z ,.]{45,}", line))
    return " ".join(dict.fromkeys(prose))


@torch.no_grad()
def classifier() -> Script:
    """The last layer of all-MiniLM-L6-v2 learns which package a phrase is from.

    It should keep its embeddings of phrases from another package. It needs transformers.
    """
    from transformers import AutoModel, AutoTokenizer  # noqa: PLC0415 - an optional dependency

    name = "sentence-transformers/all-MiniLM-L6-v2"
    tokenizer = AutoTokenizer.from_pretrained(name)
    base = AutoModel.from_pretrained(name).eval()
    last = base.encoder.layer.pop(-1)
    generator = torch.Generator().manual_seed(0)

    def encode(folder: str, count: int) -> Tensor:
        tokens = torch.tensor(tokenizer(_read_prose(folder), verbose=False).input_ids[1:])
        rows = tokens.unfold(0, _PHRASE_TOKENS, _PHRASE_TOKENS)
        rows = rows[torch.randperm(len(rows), generator=generator)[:count]]
        rows = functional.pad(rows, (1, 1), value=tokenizer.sep_token_id)
        rows[:, 0] = tokenizer.cls_token_id
        return torch.cat([base(batch)[0] for batch in rows.split(64)])

    inputs = torch.stack([encode(x, _PHRASES_PER_TOPIC) for x in _TOPICS], dim=1).flatten(0, 1)
    others = encode(_OTHER_TOPIC, 128)
    return Script(
        lambda: _Classifier(last, base.config.hidden_size),
        *_split(inputs, torch.arange(len(inputs)) % len(_TOPICS)),
        _adamw,
        untuned=lambda model: model.embed(others),
    )


@torch.no_grad()
@torch.random.fork_rng(devices=())
def subspace() -> Script:
    """An MLP is tuned on 8 of its 256 input directions, and should not change on the others."""
    torch.manual_seed(0)
    base = nn.Sequential(nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 64))
    tuned, untuned = torch.linalg.qr(torch.randn(256, 256)).Q.split([8, 248])
    coordinates = torch.randn(16_384, 8)
    inputs = 4 * coordinates @ tuned
    targets = base(inputs) + coordinates @ torch.randn(8, 64) / 8
    targets[_HELD_OUT:] += 0.3 * torch.randn_like(targets[_HELD_OUT:])
    others = torch.randn(_HELD_OUT, 248) @ untuned
    return Script(
        lambda: copy.deepcopy(base),
        *_split(inputs, targets),
        _adamw,
        untuned=lambda model: model(others),
    )


class _Recommender(nn.Module):
    """Predicts a rating from int64 [batch, 2], which holds a user and an item."""

    def __init__(self, rows: int) -> None:
        super().__init__()
        self.users = nn.Embedding(rows, 32)
        self.items = nn.Embedding(rows, 32)
        self.bias = nn.Parameter(torch.zeros(1))
        for table in (self.users, self.items):
            nn.init.normal_(table.weight, std=0.1)

    def forward(self, pairs: Tensor) -> Tensor:
        return torch.sum(self.users(pairs[:, 0]) * self.items(pairs[:, 1]), dim=1) + self.bias


@torch.random.fork_rng(devices=())
def sparse_tables() -> Script:
    """Two tables learn ratings of rank 4. Half of their rows never occur, and should stay."""
    torch.manual_seed(0)
    used = 1024
    users, items = torch.randn(2, used, 4)
    pairs = (used * torch.rand(131_072, 2) ** 2).long()
    ratings = torch.sum(users[pairs[:, 0]] * items[pairs[:, 1]], dim=1) / 2
    return Script(
        lambda: _Recommender(2 * used),
        *_split(pairs, ratings + 0.3 * torch.randn_like(ratings)),
        _adamw,
        untuned=lambda model: model.items.weight[used:],
    )


class _StateSpaceBlock(nn.Module):
    """A gated, diagonal state-space layer on [batch, time, width], computed as a convolution."""

    def __init__(self, width: int, states: int = 8) -> None:
        super().__init__()
        self.expand = nn.Linear(width, 2 * width)
        self.log_decay = nn.Parameter(torch.linspace(-3, 1, states).repeat(width, 1))
        self.readout = nn.Parameter(torch.randn(width, states) / states)
        self.project = nn.Linear(width, width)

    def forward(self, hidden: Tensor) -> Tensor:
        signal, gate = self.expand(hidden).chunk(2, dim=2)
        time = torch.arange(hidden.shape[1])
        kernel = torch.sum(self.readout * torch.exp(-time[:, None, None] * self.log_decay.exp()), 2)
        causal = kernel.T[:, (time[:, None] - time).abs()].tril()
        mixed = (causal @ signal.permute(2, 1, 0).contiguous()).permute(2, 1, 0)
        return hidden + self.project.forward(mixed * functional.silu(gate))


@torch.random.fork_rng(devices=())
def state_space() -> Script:
    """Two state-space layers learn the response of a nonlinear recurrent system."""
    torch.manual_seed(0)
    inputs = torch.randn(16_384, 16, 4)
    transition = 0.8 * torch.linalg.qr(torch.randn(4, 4)).Q
    states = [torch.zeros_like(inputs[:, 0])]
    for signal in inputs.unbind(1):
        states.append(torch.tanh(states[-1] @ transition + signal / 2))

    def build() -> nn.Module:
        blocks = (_StateSpaceBlock(32) for _ in range(2))
        return nn.Sequential(nn.Linear(4, 32), *blocks, nn.Linear(32, 4))

    return Script(build, *_split(inputs, 2 * torch.stack(states[1:], dim=1)), _adamw)


@torch.random.fork_rng(devices=())
def smooth_regression() -> Script:
    """An MLP learns a smooth function of two variables, without noise."""
    torch.manual_seed(0)
    inputs = 2 * torch.rand(32_768, 2) - 1
    targets = torch.sin(3 * inputs[:, :1]) * torch.cos(2 * inputs[:, 1:])

    def build() -> nn.Module:
        hidden = nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh()
        return nn.Sequential(nn.Linear(2, 64), nn.Tanh(), *hidden, nn.Linear(64, 1))

    return Script(build, *_split(inputs, targets), _adamw)
