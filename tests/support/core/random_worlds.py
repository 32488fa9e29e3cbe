"""Draws the fleets and faults of the core's random simulation."""

import dataclasses
import os
import random

from tests.support.core.models import Faults, small_settings
from tests.support.core.simulation import World

NUM_WORLDS = int(os.environ.get("DILOCO_WORLDS", "30"))


def random_world(seed: int, kind: type[World] = World) -> World:
    """A fleet, its settings and its faults, all from one seed."""
    rng = random.Random(seed)
    settings = small_settings(
        num_learners=rng.choice([1, 2, 3, 4, 5]),
        overlap=rng.choice([1, 2, 3]),
        grace=rng.random() < 0.8,
        sync_interval=rng.choice([2, 4, 8]),
        total_global_steps=rng.choice([0, 60, 150]),
    )
    quorum = rng.randint(1, settings.num_learners) if rng.random() < 0.5 else 1
    settings = dataclasses.replace(settings, quorum=quorum)
    level = rng.choice([0.002, 0.01, 0.03])

    def often(factor: float) -> float:
        return level * factor if rng.random() < 0.7 else 0.0

    faults = Faults(
        kill=often(0.5), cut=often(1), freeze=often(1), lose_push=often(5), slow_push=often(5),
        duplicate=often(10), slow_watch=often(10), persist=often(10), restart=often(0.03),
        garbage=often(5), same_digest=often(2), diverge=often(0.5), roll_back=often(1),
    )  # fmt: skip
    step_s = {f"l{i}": rng.choice([0.1, 0.1, 0.2, 1.0]) for i in range(settings.num_learners)}
    settings = dataclasses.replace(settings, recipe=rng.choice(["fast", "classic"]))
    return kind(settings, seed=seed, step_s=step_s, faults=faults)
