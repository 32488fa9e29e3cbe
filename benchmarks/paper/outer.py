"""The outer optimizers, where outer gradients are fresh and where they are stale."""

from __future__ import annotations

from benchmarks.paper.comparison import OUTER, Row, compare, with_outer
from benchmarks.paper.training import Trial


def rows(base: Trial) -> list[Row]:
    """Each optimizer at the rate that gives a constant gradient the step of tuned Nesterov."""
    rate, mu = OUTER
    gain = rate / (1 - mu)
    rates = {"nesterov": rate, "sgd": gain, "heloco": gain / (1 + mu)}
    # As in `grace`: unpaced rounds of unequal learners merge about one of them at a time.
    unequal = base.with_fleet(speed_spread=0.18, step_jitter=0.1)
    fleets = {"in step": base, "one at a time": unequal.with_run(grace=False, sync_interval=1)}
    return [
        Row(
            f"{name}, {optimizer}",
            with_outer(trial, own_rate, mu).with_run(outer_optimizer=optimizer),
            against=None if optimizer == "nesterov" else f"{name}, nesterov",
        )
        for name, trial in fleets.items()
        for optimizer, own_rate in rates.items()
    ]


if __name__ == "__main__":
    compare("outer", rows)
