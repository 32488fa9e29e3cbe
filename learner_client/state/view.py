"""The state of a learner that a script can ask for."""

from typing import NamedTuple

from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.endings import RunProgress
from decoupled_diloco.values.versions import Incarnation
from learner_client.core.connection import State
from learner_client.state.exchange import Exchange


class View(NamedTuple):
    """The state of a learner that has joined. ``Learner`` has a property for each field."""

    finished: bool
    draining: bool
    global_step: int
    progress: RunProgress
    local_step: int
    shard: int
    incarnation: Incarnation
    settings: RunSettings


def view_of(exchange: Exchange) -> View:
    """Returns the present state. Raises ``CONFIG_CONFLICT`` before the join."""
    grant = exchange.grant
    progress = exchange.run_progress
    return View(
        finished=is_finished(exchange),
        draining=exchange.connection.state is State.DRAINING,
        global_step=progress.global_step,
        progress=progress,
        local_step=exchange.core.local_step,
        shard=grant.shard,
        incarnation=grant.incarnation,
        settings=grant.settings,
    )


def is_finished(exchange: Exchange) -> bool:
    """Whether the run is complete."""
    return exchange.connection.state is State.FINISHED or exchange.run_progress.is_complete


def count_not_final(exchange: Exchange) -> int:
    """Counts the fragments that lack their last update; 0 while the run goes on."""
    view = view_of(exchange)
    if not view.finished:
        return 0
    # The n fragments are merged in turn, so a fragment is final if its version comes from the run's
    # last n rounds. All are checked, because updates may arrive out of order.
    versions = exchange.core.versions.values()
    last_step = view.progress.last_step
    num_last_rounds = min(last_step, len(versions))
    num_final = sum(version.global_step > last_step - num_last_rounds for version in versions)
    return max(num_last_rounds - num_final, 0)
