"""Builds the leader's engine from a store, which may already hold a run."""

import dataclasses
import logging
import secrets
from collections.abc import Awaitable, Callable
from functools import partial

from decoupled_diloco.codecs import check_codecs
from decoupled_diloco.errors import DilocoError, Reason, conflict
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.run_identity import inherited_tokens, parent_of, uid_of
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.telemetry.journal import Journal
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.state import Restored, after_failover
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.fragments.updates import without_values
from synchronizer_server.leader.dependencies import AwakeClock, Resources
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.joining import JoinHandler
from synchronizer_server.membership.base import Membership
from synchronizer_server.node.branch import with_own_data
from synchronizer_server.replication.replicas import Replicas
from synchronizer_server.service.switchboard import Leading
from synchronizer_server.stats.totals import restored_from
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.cut import Persisted
from synchronizer_server.store.run_layout import layout_from, settings_for
from synchronizer_server.tape.recording import TapeSession

logger = logging.getLogger(__name__)

Loaded = tuple[RoundRecord, dict[int, FragmentState]]
"""The newest record of a store, with the state of every fragment unless shards hold them."""


async def assemble(
    settings: RunSettings,
    resources: Resources,
    *,
    max_staged_bytes: int,
    max_peer_bytes: int | None = None,
    claim: Claim | None = None,
    replicas: Replicas | None = None,
    before_serving: Callable[[], Awaitable[None]] | None = None,
    load: Callable[[], Loaded | None] | None = None,
) -> Leading:
    """Builds the engine for a new term, resuming from the store's newest record.

    Args:
        settings: settings of the run.
        resources: store, membership, runners and clock.
        max_staged_bytes: limit on all pushes in flight.
        max_peer_bytes: limit on one learner's pushes in flight; None for no separate limit.
        claim: the leadership claim whose term begins; None for a synchronizer without peers.
        replicas: replication to standbys; None for a synchronizer without peers.
        before_serving: awaited after the store has begun the term and before the term is served.
        load: replaces the store's ``load``, for a standby that has the state in memory.

    Raises:
        DilocoError: STORE_CORRUPT, STORE_LOST, RUN_MISMATCH, CONFIG_CONFLICT.
    """
    check_codecs(settings)
    loaded = await _load(resources, settings.run_id, load or resources.store.load)
    layout = restored = None
    if loaded is not None:
        description = await resources.store_runner.submit(resources.store.read_run)
        layout = await resources.store_runner.submit(partial(layout_from, description, settings))
        settings = settings_for(description, settings)
        loaded = with_own_data(loaded[0], description, settings), loaded[1]
        restored = await _restore(loaded[0], description, settings, resources.membership)
        restored = restored if claim is None else after_failover(restored, settings)
    term = 1 + resources.store.highest_term() if claim is None else claim.term
    claim = claim or Claim(run_id=settings.run_id, term=term, leader_id=secrets.token_hex(8))
    clock = AwakeClock(resources.clock)
    num_fragments = 0 if layout is None else layout.num_fragments
    core = SynchronizerCore(
        settings, term=term, num_fragments=num_fragments, restored=restored, now=clock()
    )
    engine = Engine(
        **vars(dataclasses.replace(resources, clock=clock)),
        core=core,
        journal=Journal(resources.journal_path, observer=resources.on_event),
        max_staged_bytes=max_staged_bytes,
        max_peer_bytes=max_staged_bytes if max_peer_bytes is None else max_peer_bytes,
        claim=claim,
        replicas=replicas,
        layout=layout,
        went_back=None if loaded is None else loaded[0].data.went_back,
    )
    await _open_term(engine, loaded, restored)
    if before_serving is not None:
        await before_serving()
    if loaded is not None:
        await engine.rounds.mark_seeded()  # Redis may have been down when the run was seeded
    return Leading(engine, _join_handler(engine))


async def _load(
    resources: Resources, run_id: str, load: Callable[[], Loaded | None]
) -> Loaded | None:
    # Off the event loop, which must renew the lease while a large store is read.
    loaded = await resources.store_runner.submit(load)
    if loaded is None:
        await _check_not_lost(resources.membership, run_id)
    await resources.store_runner.submit(resources.record_settings)
    return loaded


async def _open_term(engine: Engine, loaded: Loaded | None, restored: Restored | None) -> None:
    """Begins the term on the tape and in the store, and gives the engine the store's content."""
    if (options := engine.tape_options) is not None:
        engine.tape = TapeSession(options, engine.core.state, restored, engine.store_runner)
    await engine.store_runner.submit(partial(_begin_term, engine, loaded))
    _start(engine, loaded)
    await engine.buffers.load()
    engine.positions.save_soon()
    engine.curves.save_soon()


def _join_handler(engine: Engine) -> JoinHandler:
    origin = engine.origin
    if (description := engine.store.read_run()) is not None:
        origin.run_uid = uid_of(engine.settings.run_id, description)
    if (went_back := engine.went_back) is not None:
        origin.restored_snapshot = went_back.snapshot
        origin.restored_term = went_back.term
    if engine.uploads is not None:
        origin.snapshots_url = str(engine.uploads.remote.url)
    if (parent := parent_of(description)) is not None:
        origin.ancestor_uids.extend(parent.uids)
        origin.branch_step = SnapshotName.parse(parent.snapshot).global_step
        origin.branch_tokens = inherited_tokens(description)
    engine.fine_tuning.begin(origin.branch_step)
    return JoinHandler(engine, parent)


def _begin_term(engine: Engine, loaded: Loaded | None) -> None:
    store = engine.store
    term = engine.core.state.term
    journal = engine.journal
    if loaded is None:
        store.begin_term(term)
        journal.write("start", term=term, global_step=0, restored=False)
        logger.info("starting a new run in term %d", term)
        return
    record = loaded[0]
    assert engine.layout is not None, "a record belongs to a layout"
    if record.layout_fingerprint != engine.layout.fingerprint:
        raise DilocoError(
            Reason.STORE_CORRUPT, "the newest record belongs to another layout; restore a backup"
        )
    first = dataclasses.replace(
        record, term=term, fragment=None, contributions=(), dropped=(), rolled_back=""
    )
    store.begin_term(term, first)
    engine.positions.load(engine.went_back.term if engine.went_back else 0)
    engine.curves.load()
    journal.write("start", term=term, global_step=record.global_step, restored=True)
    logger.info("resuming at global step %d, term %d", record.global_step, term)
    engine.rounds.flattening.estimate(engine.layout, engine.settings)


def _start(engine: Engine, loaded: Loaded | None) -> None:
    """Initializes the fragments, the update history and replication from the loaded state."""
    if loaded is None or engine.layout is None:
        return
    record, states = loaded
    held = [
        without_values(x) if engine.shards else states[p] for p, x in enumerate(record.versions)
    ]
    engine.updates.start(record.versions, held)
    engine.cut = cut = engine.store.cut()
    description = engine.store.read_run()
    assert description is not None, "a record belongs to a run"
    if engine.replicas is not None:
        engine.replicas.start(description, Persisted(cut=cut, fragments=states))
    engine.fragments.begin(description, engine.layout)


async def _check_not_lost(membership: Membership, run_id: str) -> None:
    """Refuses an empty store if the run was seeded before, so that it is never seeded twice."""
    try:
        seeded = await membership.is_seeded()
    except DilocoError as error:
        raise DilocoError(
            error.reason, f"{error.message}; a new run cannot start without Redis"
        ) from error
    if seeded:
        raise DilocoError(
            Reason.STORE_LOST,
            f"run {run_id!r} has merged before, but the store is empty: start with the store of "
            "that run, or choose a new run_id",
        )


def _check_data(record: RoundRecord, settings: RunSettings) -> None:
    """Checks that a run with leased data keeps its data mode and length.

    Its data leases would be meaningless otherwise.

    Raises:
        UsageError: CONFIG_CONFLICT.
    """
    data = record.data
    is_leased = settings.data_mode == "leases"
    if record.has_leased and not (is_leased and settings.data_length in (0, data.length)):
        raise conflict(
            f"run {settings.run_id!r} leases its data, {data.length} samples per pass, but the "
            f"settings have data_mode = {settings.data_mode} and data_length = "
            f"{settings.data_length}: resume with the run's settings, or choose a new run_id "
            "and store"
        )


async def _restore(
    record: RoundRecord,
    description: RunDescription | None,
    settings: RunSettings,
    membership: Membership,
) -> Restored:
    """Returns what the core resumes from: the record, and the members if Redis has them."""
    _check_data(record, settings)
    try:
        members = await membership.read_back()
    except DilocoError as error:
        logger.warning("using the members and quorum of the last round record: %s", error)
        members = None
    restored = restored_from(record, members, settings.quorum)
    return dataclasses.replace(restored, inherited_tokens=inherited_tokens(description))
