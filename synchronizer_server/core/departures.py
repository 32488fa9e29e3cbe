"""Keeps the learners that have departed out of the cost of a round.

A run forgets no learner id, because its process may return, and its work stays in the account. A
learner *departs* once it is away, holds no data, and its work is settled in every fragment. No
round can then change what a record says of it. Rounds visit only the other, *recent* learners, and
all records share one table of the departed. Any news of a learner makes it recent again.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.account import Account
from synchronizer_server.core.records import DrainRecord, LearnerTable
from synchronizer_server.core.roster import Learner, LearnerState

DEPART_TOGETHER: Final = 16
"""Learners depart in groups of at least this many, because each change rewrites the whole table."""


class Departed(NamedTuple):
    """What rounds need of the departed learners, computed once for each change.

    Attributes:
        learners: the `Roster.departed` that it describes.
        table: their part of a record.
        sizes: the `sizes_of` these learners.
    """

    learners: tuple[Learner, ...]
    table: LearnerTable
    sizes: tuple[float, ...]


def table_of(
    learners: Iterable[Learner], account: Account, lost: Mapping[str, Incarnation]
) -> LearnerTable:
    """Returns what a record says of some learners. ``lost`` is as in `DataRecord`."""
    by_id = {x.learner_id: x for x in sorted(learners, key=lambda x: x.learner_id)}
    accounts = {name: account.of(name) for name in by_id}
    return LearnerTable(
        incarnations={name: x.incarnation for name, x in by_id.items()},
        shards={name: x.shard for name, x in by_id.items()},
        local_steps={name: x.local_step for name, x in by_id.items()},
        merged={name: x.merged for name, x in accounts.items()},
        trained={name: x.trained for name, x in accounts.items()},
        accounts={name: x.record for name, x in accounts.items()},
        lost={name: lost[name] for name in by_id if name in lost},
        drains=tuple(
            DrainRecord(learner_id=name, reason=x.drain, has_left=x.state.has_left)
            for name, x in by_id.items()
            if x.drain
        ),
    )


def sizes_of(learners: Iterable[Learner], account: Account) -> dict[str, float]:
    """Returns the tokens per sync of those learners that belong to the fleet.

    Learners that were drained or never contributed do not. The round record stores both facts, so
    they survive a restart.
    """
    return {
        x.learner_id: max(own.tokens_per_sync, 1.0)
        for x in learners
        if x.state is not LearnerState.DRAINED and (own := account.of(x.learner_id)).merged
    }
