"""A `Script` without a run, for tests of single checks."""

from unittest import mock

from learner_client.data.position import DataPosition
from learner_client.options import LearnerOptions
from learner_client.services.script import LoopProbe, Script
from learner_client.services.watchdog import Watchdog


def bare_script(model=None, optimizers=()):
    """Its session is a mock of one that has just joined a new run with fixed shards."""
    position, session = DataPosition(), mock.Mock()
    session.view.settings.data_mode, session.view.local_step = "shards", 0
    return Script(
        options=LearnerOptions(mode="fleet", _environ={}),
        rank=0,
        model=model,
        position=position,
        probe=LoopProbe(position, optimizers),
        watchdog=Watchdog("a", may_idle=lambda: False, warn=session.warn),
        session=session,
    )
