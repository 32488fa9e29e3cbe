"""Loads the records and fragments that a synchronizer resumes from."""

import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.files import storage_errors
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.cuts import StoredCut
from decoupled_diloco.storage.records import DAMAGE, corrupt, newest_complete, readable
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.envelope import Envelope, decode_record
from synchronizer_server.store.paths import StorePaths

logger = logging.getLogger(__name__)


def load_lineage(
    paths: StorePaths, run_id: str, *, in_memory: bool, on_fragment: Callable[[], None]
) -> tuple[list[Envelope], dict[int, FragmentState]]:
    """Reads the lineage of the highest term that has a record.

    It calls ``on_fragment`` after each fragment that it has read.

    Returns:
        The readable records, oldest first, up to the newest complete one, and that one's
        fragments, every byte checked. Both are empty in a store without a record. There are no
        fragments without ``in_memory``, or if shards hold them.

    Raises:
        DilocoError: ``STORE_CORRUPT`` or ``STORE_LOST`` when a record that was complete once is
            not any more; ``STORE_TOO_NEW``; ``STORAGE_FAILED``.
    """
    files = paths.records()
    decode = partial(_decode, paths, run_id)
    if not files:
        _refuse_rounds_without_record(paths)
        return [], {}

    def load(envelope: Envelope) -> dict[int, FragmentState]:
        states: dict[int, FragmentState] = {}
        if envelope.num_shards > 1:
            return states
        stored = StoredCut(paths.root, envelope)
        for fragment in range(len(envelope.record.versions)):
            states[fragment] = stored.read(fragment)
            if not in_memory:
                states.clear()
            on_fragment()
        return states

    with storage_errors(paths.directory):
        envelopes = {file: x for file in files for x in readable([file], decode)}
        try:
            newest, fragments = newest_complete(files, decode, load)
        except DilocoError as error:
            if error.reason not in DAMAGE:
                raise
            path = Path(error.details["path"])
            previous = envelopes.get(files[-2]) if len(files) > 1 else None
            message = f"{error.message}; {_remedy(paths, files[-1].path, previous, path)}"
            raise DilocoError(error.reason, message, path=path) from error
    for file in files:
        if file < newest and file not in envelopes:
            logger.warning("%s cannot be read, and is not needed", file.path)
    return [envelope for file, envelope in envelopes.items() if file <= newest], fragments


def _remedy(paths: StorePaths, newest: Path, previous: Envelope | None, damaged: Path) -> str:
    """Consecutive records share most files, so discarding the newest one does not always help."""
    if previous is not None and _can_do_without(paths, previous, damaged):
        return (
            f"restore it from a backup, or discard this round: move {newest} out of the store, and "
            "the run resumes from the previous record"
        )
    return (
        "restore it from a backup, restore a snapshot, or restart this synchronizer with an empty "
        "store, which an in-sync peer will fill"
    )


def last_record_without(paths: StorePaths, run_id: str, damaged: Path) -> RoundRecord | None:
    """Returns the last record before the newest, in its term, that does not need a damaged file."""
    files = paths.records() if damaged.is_relative_to(paths.directory) else []
    earlier = [file for file in reversed(files[:-1]) if file.term == files[-1].term]
    with storage_errors(paths.directory):
        found = readable(earlier, partial(_decode, paths, run_id))
        return next((x.record for x in found if _can_do_without(paths, x, damaged)), None)


def _can_do_without(paths: StorePaths, envelope: Envelope, damaged: Path) -> bool:
    stored = StoredCut(paths.root, envelope)
    fragments = range(len(envelope.record.versions) if envelope.num_shards == 1 else 0)
    try:
        return not any(damaged in stored.paths_of(fragment) for fragment in fragments)
    except DilocoError:
        return False


def _decode(paths: StorePaths, run_id: str, data: bytes) -> Envelope:
    envelope = decode_record(data, paths)
    if (envelope.record.run_id, envelope.record.group) != (run_id, 0):
        raise corrupt("it belongs to another run or group")
    return envelope


def newest_num_shards(paths: StorePaths, run_id: str) -> int | None:
    """Returns the number of shards that the newest readable record names; None without one."""
    with storage_errors(paths.directory):
        found = readable(reversed(paths.records()), partial(_decode, paths, run_id))
        return next((envelope.num_shards for envelope in found), None)


def _refuse_rounds_without_record(paths: StorePaths) -> None:
    """Only a first install writes fragments beyond global step 0 before any record exists."""
    if not presence.exists(paths.unfinished) and paths.has_merged():
        raise DilocoError(
            Reason.STORE_LOST,
            f"{paths.directory} holds merged rounds, but no round record; restore the records "
            "(round-*.json) from a backup, or begin a new run in an empty directory",
            path=paths.directory,
        )
