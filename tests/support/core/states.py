"""Reads a scripted core's state, also in the forms in which it is stored and restored."""

from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.state import Restored
from synchronizer_server.stats.totals import make_record
from tests.support.core.script import Script


def record_of(script: Script) -> RoundRecord:
    state = script.core.state
    versions = state.lineage.vector()
    return make_record(state, global_step=state.committed, versions=versions, fingerprint="f")


def state_of(s: Script, name: str) -> str:
    learner = s.core.state.roster.find(name)
    assert learner is not None
    return learner.state.value


def restored_from(old: Script) -> Restored:
    state = old.core.state
    return Restored(
        global_step=state.committed,
        versions=state.lineage.vector(),
        incarnations={x.learner_id: x.incarnation for x in state.roster},
        shards={x.learner_id: x.shard for x in state.roster},
        local_steps={x.learner_id: x.local_step for x in state.roster},
        tokens_merged={name: x.merged for name, x in state.account.items()},
        quorum=state.quorum,
    )
