"""The environment that simulated synchronizers and learners share, with its observers."""

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from types import MethodType
from typing import Any

from decoupled_diloco.layout import Layout
from decoupled_diloco.settings import RunSettings
from synchronizer_server.store.envelope import Durability
from tests.simulation.harness.lease_store import LeaseStore
from tests.simulation.harness.loop import ProcessLoop, Scheduler
from tests.simulation.harness.oracle import Oracle
from tests.simulation.harness.rpc import Rpc


@dataclass(slots=True, kw_only=True)
class Environment:
    """The surroundings of every process in one simulation.

    Attributes:
        settings: settings of the run.
        layout: layout of the model.
        addresses: ``host:port`` of every synchronizer.
        scheduler: virtual time.
        rpc: gRPC on the simulated network.
        lease_store: the simulated Redis.
        oracle: checks the invariants.
        rng: draws durations and the seeds of processes.
        counts: faults and outcomes, by name.
        durability: the setting of every synchronizer.
        has_shards: whether the synchronizers have shards.
        has_relays: whether any site has a relay.
        is_instant: whether the jobs of worker threads take no time.
        is_faulty: whether jobs may be slow and hostile learners lie.
        is_training: whether learners take inner steps.
    """

    settings: RunSettings
    layout: Layout
    addresses: tuple[str, ...]
    scheduler: Scheduler
    rpc: Rpc
    lease_store: LeaseStore
    oracle: Oracle
    rng: random.Random
    counts: Counter[str]
    durability: Durability = "disk"
    has_shards: bool = False
    has_relays: bool = False
    is_instant: bool = False
    is_faulty: bool = False
    is_training: bool = True


def observe(
    loop: ProcessLoop, method: Callable[..., object], observer: Callable[..., None]
) -> None:
    """Calls ``observer(result, *arguments)`` after every call of a bound method.

    The observer is skipped once the process run is dead. An error in it fails the simulation and
    never reaches the observed code, which might catch it.
    """
    assert isinstance(method, MethodType), f"{method} is not bound to an object"

    def observed(*args: Any, **options: Any) -> object:
        result = method(*args, **options)
        if loop.is_alive:
            try:
                observer(result, *args, **options)
            except Exception as error:
                loop.scheduler.fail(error)
        return result

    setattr(method.__self__, method.__name__, observed)
