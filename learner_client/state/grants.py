"""Values received from a synchronizer, and the view of them that a script gets."""

from dataclasses import dataclass, field
from typing import NamedTuple

from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.endings import RunProgress
from decoupled_diloco.values.versions import Incarnation, Version
from learner_client.core.origin import Origin
from learner_client.core.reports import LoaderNotes
from learner_client.model.handles import Published


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """A new published copy of a fragment.

    Attributes:
        version: the version; its digest was checked.
        num_tokens: the tokens that all learners had trained when the leader sent it.
    """

    fragment: int
    version: Version
    vector: Published
    num_tokens: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Grant:
    """The synchronizer's response to a successful join.

    Attributes:
        term: current term of leadership.
        local_step: the local step at which to resume the data.
        global_step: global step of the synchronizer.
        num_rounds_of_term: how many of those steps this leader has committed.
        num_tokens: the tokens that all learners had trained at that step.
        is_final: whether that step is the last of the run.
        has_meetings: whether this leader lets a learner rest, and holds its last sync.
        seed: True if this incarnation must upload the initial parameters.
        is_new_script: whether only other scripts had trained the run by that step.
        shard_addresses: where the initial parameters go, if the synchronizer has shards.
        max_parts: the most parts into which an island may split one range of those parameters.
        origin: the run's identity and history.
        loaders: how far the script's loaders have read its data shard; None without a record.
        is_branch: whether the run began at a snapshot of another.
        branch_point: the global step and the tokens at which it branched from its parent, or 0.
    """

    incarnation: Incarnation
    term: int
    settings: RunSettings
    shard: int
    local_step: int
    global_step: int
    num_rounds_of_term: int = 0
    num_tokens: int = 0
    is_final: bool = False
    has_meetings: bool = False
    seed: bool
    is_new_script: bool = False
    shard_addresses: tuple[str, ...] = ()
    max_parts: int = 0
    origin: Origin = field(default_factory=Origin)
    branch_point: tuple[int, int] = (0, 0)
    loaders: LoaderNotes | None = None
    is_branch: bool = False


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
