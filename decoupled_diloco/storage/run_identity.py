"""The uid of a run, which tells it from other runs with the same ``run_id``.

The uid is part of the run's description, which standbys copy unchanged and a restore keeps.
"""

import hashlib
import secrets
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.store_format import RUN_FILE, STORES_OF_A_RUN, seal, unseal
from decoupled_diloco.values.urls import Url

UID_KEY: Final = "run_uid"
"""The key of the uid in a run's description."""

INHERITED_TOKENS_KEY: Final = "inherited_tokens"
"""The key of a branch's `inherited_tokens`. It is outside `Parent`, on which the uid depends."""

_PARENT_KEY: Final = "parent"
_UID_BYTES: Final = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Parent:
    """The run from which a branch began, as the branch's description records it.

    Attributes:
        run_id: its id.
        snapshot: the name of its snapshot.
        uids: its uid, followed by its ancestors' uids.
        shards: the data shard of each of its learner ids at the snapshot.
        local_steps: the local step of each.
    """

    run_id: str
    snapshot: str
    uids: list[str]
    shards: dict[str, int]
    local_steps: dict[str, int]

    def describe_branch(
        self, description: Mapping[str, object], run_id: str, salt: str
    ) -> dict[str, object]:
        """Turns the parent's description into a branch's description.

        The uid follows from the arguments, because each synchronizer may compute it by itself.
        """
        run_uid = uid_of(run_id, {_PARENT_KEY: asdict(self), "salt": salt})
        return {**description, UID_KEY: run_uid, _PARENT_KEY: asdict(self)}


def parent_of(description: Mapping[str, Any] | None) -> Parent | None:
    """Returns the parent of a described run; None if it is no branch."""
    fields = (description or {}).get(_PARENT_KEY)
    return None if fields is None else Parent(**fields)


def inherited_tokens(description: Mapping[str, Any] | None) -> int:
    """Returns the tokens that the ancestors of a described run had trained when it began."""
    return int((description or {}).get(INHERITED_TOKENS_KEY, 0))


def new_uid() -> str:
    """Draws the uid of a new run."""
    return secrets.token_hex(_UID_BYTES)


def uid_of(run_id: str, description: Mapping[str, object]) -> str:
    """Returns the uid of a described run.

    An early run's description has none, and a description is never rewritten. Such a run
    gets a digest instead, on which all its stores and snapshots agree.
    """
    if UID_KEY in description:
        return str(description[UID_KEY])
    content = seal({"run_id": run_id, "description": description})
    return hashlib.sha256(content).digest()[:_UID_BYTES].hex()


def uid_at(folder: Path | Url) -> str | None:
    """Returns the uid of a store or a snapshot; None if it has no readable description.

    Raises:
        DilocoError: an error of `objects`.
    """
    file = folder / RUN_FILE
    data = b""
    if isinstance(file, Url) and objects.exists(file):
        data = objects.read(file)
    try:
        content = unseal(file.read_bytes() if isinstance(file, Path) else data)
        return uid_of(content["run_id"], content["description"])
    except OSError, DilocoError, KeyError, TypeError:
        return None  # Damage is reported when the state is loaded.


def description_file(snapshot: Path) -> Path:
    """Returns the file that describes a snapshot's run.

    Raises:
        UsageError: RUN_NOT_FOUND if neither the snapshot nor a store beside it has one.
    """
    # A snapshot of release 0.1.0 has none. Its parent lies inside its store, or next to it.
    above = snapshot.resolve().parent.parent
    for folder in (snapshot, above, *(above / name for name in STORES_OF_A_RUN)):
        if presence.is_file(folder / RUN_FILE):
            return folder / RUN_FILE
    raise UsageError(
        Reason.RUN_NOT_FOUND,
        f"snapshot {snapshot} does not name the model's tensors; copy {RUN_FILE} from the run's "
        "store into it",
        path=snapshot,
    )


def is_foreign(snapshot: Path | Url, run_uid: str | None) -> bool:
    """Whether a snapshot is known to belong to another run. None stands for a new run."""
    return run_uid is None or uid_at(snapshot) not in (None, run_uid)


def check_own(snapshot: Path | Url, run_uid: str | None) -> None:
    """Raises UsageError RUN_MISMATCH if a snapshot `is_foreign`."""
    if is_foreign(snapshot, run_uid):
        raise UsageError(
            Reason.RUN_MISMATCH,
            f"{snapshot} is a snapshot of another run; give each run a folder of its own, "
            "begin a branch of that run with --branch-from, or continue it by restoring the "
            "snapshot into an empty store",
            path=snapshot,
        )
