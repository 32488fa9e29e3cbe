"""Bytes, error and speed of every codec, on the outer gradients of a model in training."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
import torch

from benchmarks.harness.output import publish
from benchmarks.speed.measuring import bars, figures_table, interleaved, ratios, summary
from decoupled_diloco.codecs import codec_names, get_codec
from decoupled_diloco.kernels import Floats
from decoupled_diloco.layout import Layout, layout_in
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.rpc.channel import tune_allocator
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.trace_pb2 import ShardPlace, TraceEntry
from decoupled_diloco.values.versions import Version
from diloco_fleet.replay.host import vector_of
from diloco_fleet.replay.trainer import ShippedTrainer
from diloco_fleet.report.text import markdown_table
from learner_client.train.corpus import open_corpus, write_corpus
from learner_client.train.model import ModelConfig
from learner_client.train.settings import TrainSettings
from learner_client.train.setup import Setup
from learner_client.train.tokenizer import build_tokenizer
from synchronizer_server.fragments.merger import Merger, ValidatedGradient

RUN: Final = RunSettings(num_learners=2, codec_up="fp32", codec_down="fp32")
WARM_UP: Final = 6
SYNCS: Final = 12
TIMED_ELEMENTS: Final = 1 << 22

Sync = list[list[Floats]]
"""The outer gradients, fp32 [n], of one synchronisation: by fragment, then by learner."""


@dataclass(frozen=True, slots=True)
class Coded:
    """Measurements of one codec.

    Attributes:
        bytes_per_parameter: of a learner, both ways, for each synchronisation.
        error: relative L2 error of the sum of a learner's outer gradients.
        error_with_feedback: the same with error feedback.
    """

    bytes_per_parameter: list[float]
    error: float
    error_with_feedback: float


def _merge(
    merger: Merger, states: list[FragmentState], fragment: int, pushes: Sequence[ValidatedGradient]
) -> int:
    """Plays a round and replaces the fragment's state; returns the bytes of its update."""
    for push in pushes:
        merger.add(1, fragment, push, 1.0)
    merged = merger.merge(1, fragment, Version(1, 0, b""), states[fragment])
    states[fragment] = merged.state
    return len(merged.update.payload)


def train(folder: Path) -> tuple[Layout, list[Sync]]:
    """Trains the default model on two learners in lock-step; returns the last `SYNCS`."""
    settings = TrainSettings(num_shards=RUN.num_learners)
    length = settings.sequence_length
    write_corpus([], folder, build_tokenizer("bytes"), sequence_length=length)
    corpus = open_corpus(folder)
    config = ModelConfig.from_preset(
        settings.preset, vocab_size=corpus.info.vocab_size, sequence_length=length
    )
    trainer = ShippedTrainer(Setup(run=RUN, trainer=settings, corpus=corpus, config=config))
    learners = [trainer() for _ in range(RUN.num_learners)]
    for shard, learner in enumerate(learners):
        learner.follow(TraceEntry(shard=ShardPlace(shard=shard)))
    seed = learners[0].parameters
    layout = layout_in(RUN, seed.tensors)
    merger, fragments, syncs = Merger(layout, RUN, 1), range(layout.num_fragments), []
    states = [FragmentState.seeded(vector_of(seed, layout, p).numpy()) for p in fragments]
    for step in range(1, (WARM_UP + SYNCS) * RUN.sync_interval + 1):
        for learner in learners:
            learner.step(step)
        if step % RUN.sync_interval:
            continue
        syncs.append(
            [
                [states[p].published - vector_of(x.parameters, layout, p).numpy() for x in learners]
                for p in fragments
            ]
        )
        for p, vectors in enumerate(syncs[-1]):
            _merge(merger, states, p, [ValidatedGradient(x) for x in vectors])
            for learner in learners:
                learner.parameters.write_fragment(
                    layout.fragments[p], torch.from_numpy(states[p].published)
                )
    return layout, syncs[WARM_UP:]


def code(name: str, layout: Layout, syncs: list[Sync]) -> Coded:
    """Sends the outer gradients up, merges what arrives, and sends the updates down."""
    codec, merger = get_codec(name), Merger(layout, replace(RUN, codec_up=name, codec_down=name), 1)
    states = [FragmentState.seeded(np.zeros(x.num_elements, np.float32)) for x in layout.fragments]
    sizes = []
    total, lost, residual = np.zeros((3, layout.num_parameters), np.float32)
    for sync in syncs:
        num_bytes = 0
        for p, vectors in enumerate(sync):
            payloads = [codec.encode(x) for x in vectors]
            num_bytes += len(payloads[0]) + _merge(
                merger, states, p, [merger.decode(name, x, p)[0] for x in payloads]
            )
        whole = np.concatenate([vectors[0] for vectors in sync])
        sizes.append(num_bytes / len(whole))
        total, lost = total + whole, lost + (whole - codec.decode(codec.encode(whole), len(whole)))
        codec.encode(whole + residual, residual=residual)
    return Coded(
        sizes, *(float(np.linalg.norm(x) / np.linalg.norm(total)) for x in (lost, residual))
    )


def speeds(name: str, vector: Floats) -> dict[str, list[float]]:
    """Rates of encoding and decoding, as shares of the rate at which the vector is copied."""
    codec = get_codec(name)
    seconds = interleaved(
        {
            "memcpy": partial(np.copyto, np.empty_like(vector), vector),
            "encode": partial(codec.encode, vector),
            "decode": partial(codec.decode, codec.encode(vector), len(vector)),
        }
    )
    return {x: ratios(seconds["memcpy"], seconds[x]) for x in ("encode", "decode")}


def main() -> None:
    tune_allocator()
    with tempfile.TemporaryDirectory() as folder:
        layout, syncs = train(Path(folder) / "corpus")
    vector = np.concatenate([x for sync in syncs for vectors in sync for x in vectors])[
        :TIMED_ELEMENTS
    ]
    coded = {name: code(name, layout, syncs) for name in sorted([*codec_names(), "int4/32"])}
    rates = {name: speeds(name, vector) for name in coded}
    table = markdown_table(
        [
            "codec",
            "bytes per parameter, both ways",
            f"error of {SYNCS} pushes",
            "with feedback",
            "encode / memcpy",
            "decode / memcpy",
        ],
        (
            [
                name,
                summary(x.bytes_per_parameter),
                f"{x.error:.2g}",
                f"{x.error_with_feedback:.2g}",
                *map(summary, rates[name].values()),
            ]
            for name, x in coded.items()
        ),
    )
    gain = coded["int4"].error_with_feedback / coded["int4"].error
    feedback = figures_table({"error of int4 with feedback, over that without": [gain]})
    data = {name: asdict(x) | rates[name] for name, x in coded.items()}
    figure = bars(
        "bytes per parameter, both ways", {k: x.bytes_per_parameter for k, x in coded.items()}
    )
    publish("codecs", data, f"{table}\n{feedback}", figure, kind="bench")


if __name__ == "__main__":
    main()
