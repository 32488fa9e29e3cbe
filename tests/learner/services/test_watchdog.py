"""The watchdog sees the work between two steps, and tells it from a pass that hangs."""

import itertools
import threading
from types import SimpleNamespace

import pytest
from torch import nn

from learner_client.services import watchdog


def test_each_pass_is_progress_once_even_if_its_frames_reuse_memory(monkeypatch):
    monkeypatch.setattr(watchdog, "id", lambda _: 0, raising=False)
    watching = watchdog.Watchdog("a", may_idle=lambda: False)

    class Model(nn.Module):
        def forward(self):
            return [watching._runs_model() for _ in range(2)]

    model = Model()
    # The interpreter specializes the first calls, which moves their instruction pointers.
    with watching.watching():
        pass  # This finds the code of a forward pass. The watchdog's own looks would interfere.
    assert [model() for _ in range(100)][-3:] == [[True, False]] * 3


def test_short_pass_between_two_ticks_of_an_idle_thread_is_progress(monkeypatch):
    monkeypatch.setattr(watchdog, "_TICK_S", 30.0)
    watching, done = watchdog.Watchdog("a", may_idle=lambda: False), threading.Event()
    looks = iter([False, True])
    monkeypatch.setattr(watching, "_runs_model", lambda: next(looks, False))
    clock = iter([0.0, 0.0, 0.1, 29.999, 30.0])
    monkeypatch.setattr(watchdog, "time", SimpleNamespace(monotonic=clock.__next__))
    assert watching._watch_tick(done, idle_s=5.0)


@pytest.mark.parametrize(("takes_batches", "idle_s"), [(True, 0.0), (False, 10.0)])
def test_only_a_loop_that_hangs_becomes_idle(monkeypatch, takes_batches, idle_s):
    """Each tick of the watchdog runs one iteration of the loop."""
    watching, iterations = watchdog.Watchdog("a", may_idle=lambda: False), iter(range(-3, 40))

    def iterate(_):
        if (index := next(iterations, None)) is not None and index < 0:
            watching.on_step()
        elif takes_batches:
            watching.on_iteration()
        return index is None

    clock = itertools.cycle([0.0, 0.0, 1.0])
    monkeypatch.setattr(watchdog, "time", SimpleNamespace(monotonic=clock.__next__))
    watching._run(SimpleNamespace(wait=iterate))
    assert watching.idle_s == idle_s
