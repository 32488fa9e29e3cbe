"""Runs the learner's CUDA path on the CPU, with streams that only record how they are used."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from unittest import mock

import torch

from learner_client.model import side_stream
from learner_client.model.parameters import ModuleParameters

SLAB = 8
"""Elements of a slab; small, so that every fragment has several."""


@dataclass
class Usage:
    """The thread and size of every pinned allocation, and the threads that waited for a copy."""

    pinned: list[tuple[threading.Thread, int]] = field(default_factory=list)
    waits: list[threading.Thread] = field(default_factory=list)


@contextlib.contextmanager
def fake_cuda() -> Iterator[Usage]:
    """Gives every ``ModuleParameters`` that is created in the block a side stream."""
    usage, create = Usage(), ModuleParameters.__init__

    def pinned(num_elements):
        usage.pinned.append((threading.current_thread(), num_elements))
        return torch.full((num_elements,), torch.nan, device="cpu")

    def event(**_):
        return mock.Mock(synchronize=lambda: usage.waits.append(threading.current_thread()))

    def create_with_side_stream(self, *args, **kwargs):
        create(self, *args, **kwargs)
        self.side_stream = side_stream.SideStream(torch.device("cpu"))

    cuda = {
        "Stream": lambda _: mock.Mock(),
        "current_stream": lambda _: mock.Mock(),
        "Event": event,
        "stream": contextlib.nullcontext,
        "device": contextlib.nullcontext,
    }
    with (
        mock.patch.multiple(torch.cuda, **cuda),
        mock.patch.multiple(side_stream, _pinned=pinned, SLAB_ELEMENTS=SLAB),
        mock.patch.object(torch.Tensor, "record_stream"),
        mock.patch.object(ModuleParameters, "__init__", create_with_side_stream),
    ):
        yield usage
