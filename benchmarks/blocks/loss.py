"""Trains a small model for one epoch of a corpus that is sorted by topic, in several orders."""

from pathlib import Path
from typing import Final

import numpy as np
import torch

from benchmarks.paper.small_model import (
    CONTEXT,
    VOCAB_SIZE,
    Array,
    FlatAdamW,
    SmallModel,
    write_gradient,
)
from benchmarks.quality.corpora import torch_files
from decoupled_diloco.values.data_sources import DataSource
from learner_client.data.order import make_order
from learner_client.train.optimizer import learning_rate_at
from learner_client.train.settings import TrainSettings

SAMPLE_BYTES: Final = 32
BATCH: Final = 16
_HELD_OUT_EVERY: Final = 16
_TOPICS: Final = (
    ("*.py", "nn/modules", 700_000),
    ("*.h", "include/c10/util", 500_000),
    ("*.pyi", "_C", 400_000),
    ("*.cmake", "share/cmake", 150_000),
    ("*.py", "fx/passes", 400_000),
)
"""Files of the pinned torch, by pattern and folder, with the most bytes to take from them."""

FULL: Final = "single samples"
BY_TOPIC: Final = "sorted by topic, 64 blocks of 128"


def measure(seed: int) -> dict[str, float]:
    """Returns the held-out loss of each order, from the same initial weights."""
    topics = [_read_topic(*x) for x in _TOPICS]
    held_out = np.concatenate([x for _, x in topics])
    running_text = np.concatenate([x for x, _ in topics])
    random = np.random.default_rng(seed)
    by_topic = np.concatenate([random.permutation(x) for x, _ in topics])

    def shuffle(samples: Array, block_size: int = 0, open_blocks: int = 0) -> Array:
        source = DataSource("text", len(samples), str(seed), block_size, open_blocks)
        order = make_order(source, 0)
        return samples[[order[x] for x in range(len(samples))]]

    orders = {
        FULL: shuffle(by_topic),
        BY_TOPIC: shuffle(by_topic, 128, 64),
        "sorted by topic, in order": by_topic,
        "running text, 64 blocks of 128": shuffle(running_text, 128, 64),
        "running text, 256 blocks of 32": shuffle(running_text, 32, 256),
    }
    return {name: _train(samples, held_out, seed) for name, samples in orders.items()}


def _read_topic(pattern: str, folder: str, num_bytes: int) -> tuple[Array, Array]:
    """Returns the training and held-out samples, each uint8 [samples, CONTEXT + SAMPLE_BYTES]."""
    text = b"".join(Path(x).read_bytes() for x in torch_files(pattern, folder))[:num_bytes]
    tokens = np.minimum(np.frombuffer(text, np.uint8), VOCAB_SIZE - 1)
    width = CONTEXT + SAMPLE_BYTES
    samples = np.lib.stride_tricks.sliding_window_view(tokens, width)[::SAMPLE_BYTES]
    is_held_out = np.arange(len(samples)) % _HELD_OUT_EVERY == 0
    return samples[~is_held_out], samples[is_held_out]


def _train(samples: Array, held_out: Array, seed: int) -> float:
    """Trains on the samples in their order, and returns the held-out loss in nats per byte."""
    num_steps = len(samples) // BATCH
    settings = TrainSettings(learning_rate=0.007, total_global_steps=num_steps)
    model = SmallModel(seed)
    optimizer = FlatAdamW(model.flat, settings)
    gradient = np.empty_like(model.flat)
    weights = model.views(model.flat)
    gradients = model.views(gradient)
    for step in range(num_steps):
        batch = samples[step * BATCH : (step + 1) * BATCH]
        write_gradient(weights, _to_examples(batch), gradients)
        optimizer.step(gradient, learning_rate_at(step, settings))
    with torch.no_grad():
        return float(model(torch.from_numpy(_to_examples(held_out))))


def _to_examples(samples: Array) -> Array:
    """Returns each byte of some samples after its context, int64 [bytes, CONTEXT + 1]."""
    examples = np.lib.stride_tricks.sliding_window_view(samples, CONTEXT + 1, axis=1)
    return examples.reshape(-1, CONTEXT + 1).astype(np.int64)
