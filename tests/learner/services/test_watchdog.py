"""The watchdog sees the work between two steps, and tells it from a pass that hangs."""

import itertools
import threading
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from learner_client.automatic.skipped_steps import SkippedSteps
from learner_client.services import watchdog
from tests.support.learner.bare_script import bare_script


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


@pytest.mark.parametrize("work", ["evaluation", "accumulation", "skipping", "nothing"])
def test_only_a_loop_that_hangs_or_skips_becomes_idle(monkeypatch, work):
    """Each tick of the watchdog runs one iteration of the loop."""
    model, iterations = nn.Linear(2, 1), iter(range(-3, 40))
    script = bare_script(model)
    SkippedSteps(script).on_join()
    watching = script.watchdog

    def iterate(_):
        if (index := next(iterations, None)) is not None and index < 0:
            watching.on_step()
            watching.skips.before_step()
        elif work != "nothing":
            with torch.set_grad_enabled(work != "evaluation"):
                watching.on_iteration()
            if work == "skipping":
                model.zero_grad()
            elif work == "accumulation":
                model(torch.ones(2)).backward()
        return index is None

    clock = itertools.cycle([0.0, 0.0, 1.0])
    monkeypatch.setattr(watchdog, "time", SimpleNamespace(monotonic=clock.__next__))
    watching._run(SimpleNamespace(wait=iterate))
    assert watching.idle_s == {"skipping": 9.25, "nothing": 10.0}.get(work, 0.0)
