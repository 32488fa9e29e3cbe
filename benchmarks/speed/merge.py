"""RDA and the outer step on 16M parameters, against memcpy and against naive torch."""

from __future__ import annotations

from functools import partial
from typing import Final

import torch
from torch import Tensor

from benchmarks.harness.output import publish
from benchmarks.speed.measuring import Goal, bars, goals_table, interleaved, ratios
from decoupled_diloco.codecs import get_codec
from decoupled_diloco.layout import Strategy, build_layout
from decoupled_diloco.rpc.channel import tune_allocator
from decoupled_diloco.settings import RunSettings
from learner_client.model.parameters import ModuleParameters
from synchronizer_server.fragments.merger import Merger
from synchronizer_server.merge.outer import OuterSettings, outer_step

WIDTH: Final = 1000
NUM_TENSORS: Final = 16
CODEC: Final = get_codec("bf16")
OUTER: Final = OuterSettings(learning_rate=0.7, momentum=0.9, nesterov=True)


class Round:
    """A fragment, and what ``count`` learners push for it."""

    def __init__(self, count: int) -> None:
        model = torch.nn.Sequential(
            *(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2 * NUM_TENSORS))
        )
        layout = build_layout(
            ModuleParameters(model).tensors, strategy=Strategy.BALANCED, num_fragments=2, overlap=1
        )
        self._book = Merger(layout, RunSettings(run_id="merge"), 1)
        self.parameters, self._momentum, *vectors = (
            torch.randn(NUM_TENSORS * WIDTH**2) for _ in range(count + 2)
        )
        self._payloads = [CODEC.encode(x) for x in vectors]

    def _add(self, number: int) -> None:
        staged, _ = self._book.decode(CODEC.name, self._payloads[number - 1], 0)
        self._book.add(1, 0, staged, number, None)

    def arrive(self) -> None:
        """Validates and sums all pushes but the last, the i-th with weight i."""
        for number in range(1, len(self._payloads)):
            self._add(number)

    def finish(self) -> Tensor:
        """Does the work that remains after the last push; returns the new parameters."""
        self._add(len(self._payloads))
        return outer_step(self.parameters, self._momentum, self._book.take_sum(1), OUTER)[0]

    def naive(self) -> Tensor:
        """The formulas as they are written, tensor by tensor."""
        vectors = [CODEC.decode(x, len(self.parameters)) for x in self._payloads]
        weights, merged = torch.arange(1.0, len(vectors) + 1)[:, None], []
        for tensors in zip(*(x.chunk(NUM_TENSORS) for x in vectors), strict=True):
            stacked = torch.stack(tensors)
            norms = stacked.norm(dim=1, keepdim=True)
            direction = (weights / norms * stacked).sum(dim=0)
            merged.append((weights * norms).sum() / weights.sum() / direction.norm() * direction)
        gradient = torch.cat(merged)
        momentum = OUTER.momentum * self._momentum + gradient
        return self.parameters - OUTER.learning_rate * (gradient + OUTER.momentum * momentum)


def measure(count: int) -> dict[str, list[float]]:
    """Processor seconds of each part, by repeat."""
    x = Round(count)
    x.arrive()
    assert torch.allclose(x.finish(), x.naive(), atol=1e-2), "both compute the same"
    copy = partial(torch.empty_like(x.parameters).copy_, x.parameters)
    seconds = interleaved(
        {"memcpy": copy, "naive": x.naive, "before the last": x.arrive, "after the last": x.finish}
    )
    parts = zip(seconds["before the last"], seconds["after the last"], strict=True)
    return seconds | {"whole": [a + b for a, b in parts]}


def main() -> None:
    tune_allocator()
    seconds = {count: measure(count) for count in (8, 2, 16)}
    eight = seconds[8]
    # A merge must move 2 M + 16 bytes per parameter; a copy moves 8.
    traffic = ratios(eight["memcpy"], eight["whole"], (2 * 8 + 16) / 8)
    goals = [
        Goal("traffic over memcpy's", traffic, 0.45, is_least=True),
        Goal("speed over naive torch's", ratios(eight["naive"], eight["whole"]), 3, is_least=True),
        *(
            Goal(
                f"time after the last arrival over the whole, M = {count}",
                ratios(x["after the last"], x["whole"]),
                0.5,
            )
            for count, x in sorted(seconds.items())
        ),
    ]
    figure = bars(
        "time over memcpy's, M = 8", {k: ratios(x, eight["memcpy"]) for k, x in eight.items()}
    )
    publish("merge", seconds, goals_table(goals), figure, kind="bench")


if __name__ == "__main__":
    main()
