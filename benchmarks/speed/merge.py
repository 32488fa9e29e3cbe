"""The kernels of a round in C and in NumPy: nanoseconds per parameter, on one thread."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final
from unittest import mock

import numpy as np

from benchmarks.harness.output import publish
from benchmarks.speed.measuring import bars, interleaved, ratios, summary
from decoupled_diloco.codecs import get_codec
from decoupled_diloco.kernels import IMPLEMENTATION, backend, reference
from decoupled_diloco.layout import Layout, Strategy, TensorSpec, build_layout
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.rpc.channel import tune_allocator
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import Version
from diloco_fleet.report.text import markdown_table
from synchronizer_server.fragments.merger import Merger

TENSORS: Final = [TensorSpec(name=f"w{i}", shape=(1000, 1000), dtype="float32") for i in range(4)]
LAYOUT: Final = build_layout(TENSORS, strategy=Strategy.BALANCED, num_fragments=1, overlap=0)
SIZE: Final = LAYOUT.num_parameters


def round_of(layout: Layout, run: RunSettings, num_learners: int) -> Callable[[], bytes]:
    """Returns a job that validates pushes, merges them by RDA, and takes the outer step."""
    merger, codec, size = Merger(layout, run, 1), run.codec_up, layout.num_parameters
    vectors = np.random.default_rng(0).standard_normal((3 + num_learners, size), dtype=np.float32)
    state = FragmentState(published=vectors[0], residual=vectors[1], momentum=vectors[2])
    payloads = [get_codec(codec).encode(x) for x in vectors[3:]]

    def job() -> bytes:
        for weight, payload in enumerate(payloads, start=1):
            merger.add(1, 0, merger.decode(codec, payload, 0)[0], weight)
        return merger.merge(1, 0, Version(1, 0, b""), state).state.digest()

    return job


def in_numpy(job: Callable[[], bytes]) -> bytes:
    """Runs a job on the reference kernels."""
    with mock.patch.multiple(backend, combine=reference.combine, outer_step=reference.outer_step):
        return job()


def measure(job: Callable[[], bytes]) -> dict[str, list[float]]:
    """Returns the processor nanoseconds per parameter of each implementation, by repeat."""
    assert job() == in_numpy(job), "both compute the same bits"
    seconds = interleaved({"C": job, "NumPy": partial(in_numpy, job)})
    return {name: [1e9 * x / SIZE for x in values] for name, values in seconds.items()}


def main() -> None:
    if IMPLEMENTATION != "C":
        raise SystemExit("error: the C kernels are not built; install a C compiler and reinstall")
    tune_allocator()
    times = {
        f"{codec}, {count} learners": measure(
            round_of(LAYOUT, RunSettings(codec_up=codec, codec_down=codec), count)
        )
        for codec in ("bf16", "int4")
        for count in (2, 8)
    }
    table = markdown_table(
        ["round", "C, ns per parameter", "NumPy, ns per parameter", "NumPy over C"],
        (
            [name, *map(summary, (x["C"], x["NumPy"], ratios(x["NumPy"], x["C"])))]
            for name, x in times.items()
        ),
    )
    figure = bars("ns per parameter in C", {name: x["C"] for name, x in times.items()})
    publish("merge", times, table, figure, kind="bench")


if __name__ == "__main__":
    main()
