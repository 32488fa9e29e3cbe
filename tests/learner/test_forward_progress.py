"""The watchdog tells a new forward pass from one that hangs at the same instruction."""

from torch import nn

from learner_client.step import watchdog


def test_each_pass_is_progress_once_even_if_its_frames_reuse_memory(monkeypatch):
    monkeypatch.setattr(watchdog, "id", lambda _: 0, raising=False)
    watching = watchdog.Watchdog("a", may_idle=lambda: False)
    watching.on_step()

    class Model(nn.Module):
        def forward(self):
            return [watching._runs_model() for _ in range(2)]

    model = Model()
    # The interpreter specializes the first calls, which moves their instruction pointers.
    assert [model() for _ in range(100)][-3:] == [[True, False]] * 3
