"""The catalogue of errors, each with a stable reason code.

A reason code travels unchanged from the process that detects an error to the one that handles it.
It is the ``reason`` of the ``google.rpc.ErrorInfo`` on the wire, appears in logs and metrics, and
determines the exit code. Codes are never renamed or reused.

    DilocoError                 root of every error that this project raises
      UsageError (ValueError)   the user's mistake: settings, data, files, arguments
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

DOMAIN: Final = "decoupled-diloco"
"""``domain`` of the ErrorInfo attached to every error status."""

EXIT_OK: Final = 0
EXIT_USAGE: Final = 64
EXIT_INCOMPATIBLE: Final = 65
EXIT_INTERNAL: Final = 70
EXIT_STORAGE: Final = 74
EXIT_RETRY: Final = 75
EXIT_TOLD_TO_LEAVE: Final = 80
"""Exit code of a learner that an operator drained. Supervisors must not restart it."""
EXIT_TERMINATED: Final = 143
"""Exit code of a process that stopped on SIGTERM before its work was done."""
EXIT_DRAINED: Final = EXIT_TERMINATED
"""The earlier name of `EXIT_TERMINATED`."""

PERMANENT_EXIT_CODES: Final = frozenset({EXIT_USAGE, EXIT_INCOMPATIBLE, EXIT_STORAGE})
"""Exit codes that a restart would only repeat."""


class Reason(StrEnum):
    """Stable reason codes; the value equals the name.

    ``make docs`` copies each code's description into the manual. A code with a remedy is listed
    there as a warning, which does not stop the run.
    """

    # settings, arguments, data
    CONFIG_INVALID = "CONFIG_INVALID"
    """A setting or an argument has an invalid value."""
    CONFIG_UNKNOWN_KEY = "CONFIG_UNKNOWN_KEY"
    """A key or a variable is not the name of a setting."""
    CONFIG_CONFLICT = "CONFIG_CONFLICT"
    """Settings contradict each other, the stored run, the script or the machine's size."""
    QUORUM_ABOVE_LEARNERS = "QUORUM_ABOVE_LEARNERS"
    """The quorum is higher than the number of learners."""
    PORT_IN_USE = "PORT_IN_USE"
    """Another process listens on the port."""
    DATA_MISSING = "DATA_MISSING"
    """The training data cannot be found or read."""
    DATA_EMPTY = "DATA_EMPTY"
    """The training data has too little to train on."""
    DATA_BINARY = "DATA_BINARY"
    """A data file is damaged, or has a format that cannot be read."""
    DATA_MISMATCH = "DATA_MISMATCH"
    """A learner's corpus, source, fingerprint or tokenizer is not the run's.

    A detected tokenizer gives a warning, and the others are refused.

    Remedy: Drain the learner that is wrong, and correct it.
    """
    RUN_NOT_FOUND = "RUN_NOT_FOUND"
    """There is no run under that name or path."""
    DEVICE_UNAVAILABLE = "DEVICE_UNAVAILABLE"
    """The requested device is not available."""
    COMMAND_FAILED = "COMMAND_FAILED"
    """The launched command failed."""
    # chaos
    FAULT_IMPOSSIBLE = "FAULT_IMPOSSIBLE"
    """A chaos scenario has a fault that cannot be injected into this fleet."""
    TARGET_NOT_FOUND = "TARGET_NOT_FOUND"
    """A chaos scenario names a process that the fleet lacks."""
    ENGINE_UNAVAILABLE = "ENGINE_UNAVAILABLE"
    """A command cannot reach Docker or Kubernetes."""
    # joining
    PROTOCOL_MISMATCH = "PROTOCOL_MISMATCH"
    """The two processes have no protocol version in common."""
    RUN_MISMATCH = "RUN_MISMATCH"
    """A process, store or snapshot belongs to another run."""
    LAYOUT_MISMATCH = "LAYOUT_MISMATCH"
    """The model's tensors are not those of the run."""
    LAYOUT_IMPOSSIBLE = "LAYOUT_IMPOSSIBLE"
    """The model cannot be split into fragments."""
    NO_SHARD_LEFT = "NO_SHARD_LEFT"
    """Every fixed data shard belongs to another learner that has not been drained."""
    UNKNOWN_LEARNER = "UNKNOWN_LEARNER"
    """The leader does not know this learner id."""
    FENCED = "FENCED"
    """A newer process has joined under the same learner id."""
    STALE_TERM = "STALE_TERM"
    """The message belongs to the term of an earlier leader."""
    NOT_LEADING = "NOT_LEADING"
    """This synchronizer is not the leader."""
    BAD_CLAIM = "BAD_CLAIM"
    """A peer did not prove that it holds the run's key."""
    LEADS_ALREADY = "LEADS_ALREADY"
    """The synchronizer that was to be promoted leads already."""
    HUB_ANSWERS = "HUB_ANSWERS"
    """A forced promotion was refused, because a leader answers or holds the lease."""
    QUARANTINED = "QUARANTINED"
    """A learner is left out of the merges, because its pushes kept failing or harmed its peers.

    Remedy: Repair the learner, or drain it.
    """
    TOO_MANY_STREAMS = "TOO_MANY_STREAMS"
    """A peer has more open streams than its limit allows."""
    DRAINING = "DRAINING"
    """The server is shutting down."""
    STARTING = "STARTING"
    """The server is still starting."""
    UNAVAILABLE = "UNAVAILABLE"
    """The other process cannot be reached, or cannot serve now."""
    # authentication and authorization
    TLS_FAILED = "TLS_FAILED"
    """Only one side uses TLS, or a certificate is untrusted, expired or for another host."""
    UNAUTHENTICATED = "UNAUTHENTICATED"
    """The certificate has no role, or the token is unknown."""
    CERTIFICATE_EXPIRED = "CERTIFICATE_EXPIRED"
    """The certificate expired while its connection was open."""
    IDENTITY_MISMATCH = "IDENTITY_MISMATCH"
    """The credential names another identity than the caller claims."""
    PERMISSION_DENIED = "PERMISSION_DENIED"
    """The credential's role does not allow the call, or it is on the deny list."""
    # pushes
    NOT_ASKED = "NOT_ASKED"
    """The leader did not ask for this push."""
    NOT_READY = "NOT_READY"
    """The learner had no step to push."""
    TOO_LATE = "TOO_LATE"
    """The round went on before the push arrived."""
    NO_PROGRESS = "NO_PROGRESS"
    """A transfer stalled."""
    LEARNER_GONE = "LEARNER_GONE"
    """The learner disconnected during a transfer."""
    DUPLICATE = "DUPLICATE"
    """The same push was accepted before."""
    ALREADY_MERGED = "ALREADY_MERGED"
    """The push includes work that is merged already."""
    STALE_BASE = "STALE_BASE"
    """The push was computed from a version that is too old."""
    BASE_MISMATCH = "BASE_MISMATCH"
    """A push or update was computed from a version that its receiver does not have."""
    UNKNOWN_FRAGMENT = "UNKNOWN_FRAGMENT"
    """The run has no fragment with that number."""
    NON_FINITE = "NON_FINITE"
    """The values include NaN or infinity."""
    NORM_BOUND = "NORM_BOUND"
    """The push's norm is implausibly large."""
    BAD_COUNTERS = "BAD_COUNTERS"
    """The push claims an impossible number of steps or tokens."""
    TRUNCATED = "TRUNCATED"
    """The payload ended early."""
    OVERSIZED = "OVERSIZED"
    """A message or payload exceeds its limit."""
    CORRUPT = "CORRUPT"
    """The payload was damaged on its way."""
    CODEC_MISMATCH = "CODEC_MISMATCH"
    """The payload has another codec than expected."""
    OFFSET_MISMATCH = "OFFSET_MISMATCH"
    """A chunk does not begin where the previous one ended."""
    OUT_OF_MEMORY_BUDGET = "OUT_OF_MEMORY_BUDGET"
    """The transfer does not fit into the memory that the server allows for it."""
    MALFORMED = "MALFORMED"
    """A message is invalid."""
    ROLLED_BACK = "ROLLED_BACK"
    """The push was computed from a version that an operator has rolled back."""
    # updates
    DIGEST_MISMATCH = "DIGEST_MISMATCH"
    """A fragment does not have the digest that was announced for it."""
    # recovery, data, snapshots
    NO_DONOR = "NO_DONOR"
    """No peer can give its optimizer state."""
    RECOVERY_VOID = "RECOVERY_VOID"
    """The transfer of a peer's optimizer state was given up."""
    LEASE_LOST = "LEASE_LOST"
    """The learner's data leases went to others, so it reloads the model and joins again."""
    DATA_SET_ASIDE = "DATA_SET_ASIDE"
    """Scripts kept failing on a few leased samples, which the run now leaves out.

    Remedy: Repair the record, or skip it in the script.
    """
    SNAPSHOT_FAILED = "SNAPSHOT_FAILED"
    """A snapshot could not be written.

    Remedy: Repair the storage that the message names.
    """
    SNAPSHOT_NOT_FOUND = "SNAPSHOT_NOT_FOUND"
    """There is no complete snapshot of that name."""
    # health of the training
    FRESH_STATE = "FRESH_STATE"
    """A learner began in mid-run without its whole optimizer state, or its schedule began again.

    Remedy: Turn checkpoints on, and name the scheduler in `stateful`.
    """
    CHECKPOINT_FAILED = "CHECKPOINT_FAILED"
    """A learner's checkpoint failed, is damaged, or takes longer than the stop timeout.

    Remedy: Repair the storage that the message names, or raise the stop timeout.
    """
    MEMORY_TOO_SMALL = "MEMORY_TOO_SMALL"
    """A learner's memory limit cannot hold the copy for its checkpoint.

    Remedy: Raise the limit to the figure in the message, or use more nodes.
    """
    WEIGHTS_REPLACED = "WEIGHTS_REPLACED"
    """A script replaced the weights.

    The message says whether the learner undid that.

    Remedy: Load checkpoints before you enter the `Learner`.
    """
    COPIES_GUESSED = "COPIES_GUESSED"
    """Updates move some optimizer state, because it looks like a copy of the weights.

    Remedy: Declare with `weight_copies` whether it is one.
    """
    STATE_NOT_MERGED = "STATE_NOT_MERGED"
    """Something is learned but not merged, such as a buffer, a frozen parameter or a master weight.

    Remedy: Declare it with `merged_buffers`, `frozen_weights`, `weight_copies` or `placement`.
    """
    STALLED = "STALLED"
    """A learner hangs, or skips every step.

    Remedy: Read its log, and restart it.
    """
    NOT_STEPPING = "NOT_STEPPING"
    """A learner runs forward passes, but has taken no step for many syncs.

    Remedy: Restart it if it skips every step. Put a long evaluation inside `learner.paused()`.
    """
    LOSS_DIVERGED = "LOSS_DIVERGED"
    """One learner's loss rose, and that of its peers did not.

    Remedy: Check its data and hardware, unless its data changed on purpose.
    """
    LOSS_NOT_FINITE = "LOSS_NOT_FINITE"
    """A learner reported a loss that is NaN or infinite.

    Remedy: Check its data, its learning rate and its precision.
    """
    LEARNER_FAILED = "LEARNER_FAILED"
    """A learner's process failed, and the learner has not stepped since.

    Remedy: Mend the error in the quoted output, and start it again.
    """
    LOSS_SPIKE = "LOSS_SPIKE"
    """The loss of most learners rose.

    Remedy: If it does not recover, restore an earlier snapshot.
    """
    LEARNER_DIFFERS = "LEARNER_DIFFERS"
    """One learner's loss or pushes differ widely from those of its peers.

    Remedy: Check its labels, tokenizer, code and hardware, unless its data differs on purpose.
    """
    SAME_BATCHES = "SAME_BATCHES"
    """Two learners train on the same batches. The second stops, unless the shards are fixed.

    Remedy: Read the data through `learner.batches`, or seed its generator with `learner.seed()`.
    """
    DATA_REPLAYED = "DATA_REPLAYED"
    """A restarted learner or a branch trains data again.

    Remedy: Use `learner.batches` or `learner.seed()`. In a branch, keep `num_learners`.
    """
    DATA_NOT_RESUMED = "DATA_NOT_RESUMED"
    """After a restart, a loader began anew, or continued at a place that could not be verified.

    Remedy: If that is wrong, give `batches` the number of batches to skip as `start`.
    """
    SHARDS_UNEVEN = "SHARDS_UNEVEN"
    """One learner repeats its data shard, while another is far from the end of its own.

    Remedy: Use data leases, or size the data shards by the learners' speeds.
    """
    SEED_DIFFERS = "SEED_DIFFERS"
    """A script's shuffle seed is not the one that the run has recorded for its data.

    Remedy: Use one seed on all learners, and give other data another name.
    """
    SOURCE_REPEATS = "SOURCE_REPEATS"
    """A data set is too small for its weight or the batch size, so it repeats many times.

    Remedy: Use more data, or a lower batch size or weight.
    """
    STAGES_NOT_FITTED = "STAGES_NOT_FITTED"
    """A mixture will fail in a later stage.

    Remedy: Correct it.
    """
    SOURCES_UNNAMED = "SOURCES_UNNAMED"
    """Only their lengths tell some data sets apart.

    Remedy: Name them, perhaps by `Source(was_unnamed=True)`, and give every learner the same data.
    """
    ISLAND_SHRUNK = "ISLAND_SHRUNK"
    """An island with `min_nodes` trains without some of its nodes.

    Remedy: Start the missing nodes, and it takes them back.
    """
    RATES_DIFFER = "RATES_DIFFER"
    """The learners' learning rates differ widely at one global step.

    Remedy: Pass the `scheduler`, or use `learner.progress`. For trainers, give the run a length.
    """
    WORK_DISCARDED = "WORK_DISCARDED"
    """Much of a learner's work does not reach the model.

    Remedy: Change the setting that the message names.
    """
    SCHEDULE_NOT_FITTED = "SCHEDULE_NOT_FITTED"
    """A learning-rate schedule does not fit the run, or was fitted to it by inference.

    Remedy: Pass `scheduler_steps`. In a branch, set `branch_schedule`.
    """
    TRAINER_LENGTH = "TRAINER_LENGTH"
    """The run ends before its trainer would, neither has an end, or a trainer counts from 0 again.

    Remedy: If that is not intended, change the run's length or the trainer's limit, or pass
    `stage`.
    """
    ENDING_GUESSED = "ENDING_GUESSED"
    """After SIGTERM, a learner of 0.8.0 guessed whether the code after the `with` block runs.

    Remedy: Pass `exit_on_sigterm=False` if that code saves a checkpoint, and `True` if it saves a
    final model.
    """
    FEATURE_DISABLED = "FEATURE_DISABLED"
    """One feature is off, because it needs PyTorch, or a name that an installed library lacks.

    Remedy: For a library, upgrade this package, or install the version from its lock file.
    """
    TOKENS_NOT_COUNTED = "TOKENS_NOT_COUNTED"
    """The run ends at `total_tokens`, but a learner counts samples or nothing.

    Remedy: Declare the tokens as the message says.
    """
    TOKENS_EXCEEDED = "TOKENS_EXCEEDED"
    """The run ended more than 5 % above `total_tokens`, so the rate may not have decayed.

    Remedy: Restore an earlier snapshot, or resume with more tokens.
    """
    FRAGMENTS_UNMERGED = "FRAGMENTS_UNMERGED"
    """The run ends before every fragment is merged once, so part of the model is untrained.

    Remedy: Make the run longer.
    """
    ENDED_EARLY = "ENDED_EARLY"
    """The scripts ended long before the run's length was reached.

    Remedy: Loop until `learner.finished`.
    """
    STANDBY_SLOW = "STANDBY_SLOW"
    """Waiting for a standby slows the rounds.

    Remedy: Check its link, its disk and its shards, or set `slow_standby` to `drop`.
    """
    SHARED_NODE = "SHARED_NODE"
    """The leader and its standby run on the same Kubernetes node.

    Remedy: Delete the standby's pod once another node is free.
    """
    STANDBY_DROPPED = "STANDBY_DROPPED"
    """A slow standby is kept out of the in-sync set, so it cannot take over.

    Remedy: Check its link, its disk and its shards. It returns once it keeps up.
    """
    LINK_SLOW = "LINK_SLOW"
    """Waiting for a learner's pushes or updates slows the rounds.

    Remedy: Check its link for packet loss and congestion, or choose smaller codecs.
    """
    SHARD_SLOW = "SHARD_SLOW"
    """Waiting for one synchronizer shard slows the rounds.

    Remedy: Check its disk, its cores and its link.
    """
    SHARD_STALLED = "SHARD_STALLED"
    """A synchronizer shard answers heartbeats, but does not finish its work.

    Remedy: Repair its disk, and restart it.
    """
    FLATTENING_SKIPPED = "FLATTENING_SKIPPED"
    """The hub is too small for flattening, so rounds take Nesterov's plain step.

    Remedy: Give it what the message names, and resume with the recipe that it names.
    """
    RELAY_LOST = "RELAY_LOST"
    """A site's relay is gone, so its link carries the traffic of every learner.

    Remedy: Restart the relay.
    """
    RELAY_UNUSED = "RELAY_UNUSED"
    """A relay serves no learner.

    Remedy: Compare its `--site` with the learners' `DILOCO_SITE`, and check that they reach it.
    """
    # storage
    STORE_CORRUPT = "STORE_CORRUPT"
    """A file in a store is damaged.

    A running process repairs it. A starting one turns to a peer or a snapshot, or else exits.

    Remedy: Check that disk.
    """
    STORE_LOST = "STORE_LOST"
    """A store that held the run is missing or empty."""
    STORE_TOO_NEW = "STORE_TOO_NEW"
    """A later release wrote the store."""
    STORE_REMOVED = "STORE_REMOVED"
    """The store was deleted while in use."""
    STORE_LOCKED = "STORE_LOCKED"
    """Another process holds the store."""
    DISK_FULL = "DISK_FULL"
    """The disk is full."""
    STORAGE_FAILED = "STORAGE_FAILED"
    """A file or object could not be read or written."""
    MEMBERSHIP_UNAVAILABLE = "MEMBERSHIP_UNAVAILABLE"
    """Redis does not answer."""
    # tapes
    TAPE_NOT_FOUND = "TAPE_NOT_FOUND"
    """There is no tape at that path."""
    TAPE_CORRUPT = "TAPE_CORRUPT"
    """The tape is damaged."""
    TAPE_TOO_NEW = "TAPE_TOO_NEW"
    """A later release wrote the tape."""
    NOT_REPLAYABLE = "NOT_REPLAYABLE"
    """The tape lacks records, or a loop other than the shipped trainer took part."""
    REPLAY_DIVERGED = "REPLAY_DIVERGED"
    """A replayed round differs from the recorded one."""
    # other
    UNIMPLEMENTED = "UNIMPLEMENTED"
    """The other process does not support the call."""
    INTERNAL = "INTERNAL"
    """An unexpected error occurred, which is probably a bug."""


HARMFUL = frozenset({Reason.NORM_BOUND, Reason.NON_FINITE})
"""The refusals of a push after which its learner gives up that work."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Handling:
    """The gRPC status, exit code and retry policy of a reason.

    Attributes:
        status: gRPC status code name with which a server answers.
        exit_code: exit code of a process that ends for this reason.
        retry: True where the same request may succeed later without a change by the user.
    """

    status: str
    exit_code: int
    retry: bool = False


_USAGE = Handling(status="INVALID_ARGUMENT", exit_code=EXIT_USAGE)
_INCOMPATIBLE = Handling(status="INVALID_ARGUMENT", exit_code=EXIT_INCOMPATIBLE)
_FENCED = Handling(status="FAILED_PRECONDITION", exit_code=EXIT_INCOMPATIBLE)
_REFUSED = Handling(status="FAILED_PRECONDITION", exit_code=EXIT_USAGE)
_LATER = Handling(status="UNAVAILABLE", exit_code=EXIT_RETRY, retry=True)
_DROPPED = Handling(status="ABORTED", exit_code=EXIT_RETRY, retry=True)
_BAD_BYTES = Handling(status="DATA_LOSS", exit_code=EXIT_INTERNAL, retry=True)
_BAD_PUSH = Handling(status="INVALID_ARGUMENT", exit_code=EXIT_INTERNAL)
_FORBIDDEN = Handling(status="PERMISSION_DENIED", exit_code=EXIT_INCOMPATIBLE)
_STORAGE = Handling(status="INTERNAL", exit_code=EXIT_STORAGE)

CATALOGUE: Final[dict[Reason, Handling]] = {
    Reason.CONFIG_INVALID: _USAGE,
    Reason.CONFIG_UNKNOWN_KEY: _USAGE,
    Reason.CONFIG_CONFLICT: _USAGE,
    Reason.QUORUM_ABOVE_LEARNERS: _USAGE,
    Reason.PORT_IN_USE: _USAGE,
    Reason.DATA_MISSING: _USAGE,
    Reason.DATA_EMPTY: _USAGE,
    Reason.DATA_BINARY: _USAGE,
    Reason.DATA_MISMATCH: _INCOMPATIBLE,
    Reason.RUN_NOT_FOUND: _USAGE,
    Reason.DEVICE_UNAVAILABLE: _USAGE,
    Reason.COMMAND_FAILED: Handling(status="INTERNAL", exit_code=EXIT_INTERNAL),
    Reason.FAULT_IMPOSSIBLE: _USAGE,
    Reason.TARGET_NOT_FOUND: _USAGE,
    Reason.ENGINE_UNAVAILABLE: _USAGE,
    Reason.PROTOCOL_MISMATCH: Handling(status="FAILED_PRECONDITION", exit_code=EXIT_INCOMPATIBLE),
    Reason.RUN_MISMATCH: _FENCED,
    Reason.LAYOUT_MISMATCH: _INCOMPATIBLE,
    Reason.LAYOUT_IMPOSSIBLE: _INCOMPATIBLE,
    Reason.NO_SHARD_LEFT: _REFUSED,
    Reason.UNKNOWN_LEARNER: Handling(status="NOT_FOUND", exit_code=EXIT_RETRY, retry=True),
    Reason.FENCED: _FENCED,
    Reason.STALE_TERM: Handling(status="FAILED_PRECONDITION", exit_code=EXIT_RETRY, retry=True),
    Reason.NOT_LEADING: _LATER,
    Reason.BAD_CLAIM: _FORBIDDEN,
    Reason.LEADS_ALREADY: _REFUSED,
    Reason.HUB_ANSWERS: _REFUSED,
    Reason.QUARANTINED: _DROPPED,
    Reason.TOO_MANY_STREAMS: Handling(
        status="RESOURCE_EXHAUSTED", exit_code=EXIT_RETRY, retry=True
    ),
    Reason.DRAINING: _LATER,
    Reason.STARTING: _LATER,
    Reason.UNAVAILABLE: _LATER,
    # Certificates and tokens are read again when their files change: the next attempt may succeed.
    Reason.TLS_FAILED: _LATER,
    Reason.UNAUTHENTICATED: Handling(status="UNAUTHENTICATED", exit_code=EXIT_RETRY, retry=True),
    Reason.CERTIFICATE_EXPIRED: Handling(
        status="UNAUTHENTICATED", exit_code=EXIT_RETRY, retry=True
    ),
    Reason.IDENTITY_MISMATCH: _FORBIDDEN,
    Reason.PERMISSION_DENIED: _FORBIDDEN,
    Reason.NOT_ASKED: _DROPPED,
    Reason.NOT_READY: _DROPPED,
    Reason.TOO_LATE: _DROPPED,
    Reason.NO_PROGRESS: _DROPPED,
    Reason.LEARNER_GONE: _DROPPED,
    Reason.DUPLICATE: Handling(status="ALREADY_EXISTS", exit_code=EXIT_INTERNAL),
    Reason.ALREADY_MERGED: _DROPPED,
    Reason.STALE_BASE: _DROPPED,
    Reason.BASE_MISMATCH: _DROPPED,
    Reason.UNKNOWN_FRAGMENT: Handling(status="NOT_FOUND", exit_code=EXIT_INTERNAL),
    Reason.NON_FINITE: _BAD_PUSH,
    Reason.NORM_BOUND: _BAD_PUSH,
    Reason.BAD_COUNTERS: _BAD_PUSH,
    Reason.TRUNCATED: _BAD_BYTES,
    Reason.OVERSIZED: _BAD_PUSH,
    Reason.CORRUPT: _BAD_BYTES,
    Reason.CODEC_MISMATCH: _BAD_PUSH,
    Reason.OFFSET_MISMATCH: Handling(status="OUT_OF_RANGE", exit_code=EXIT_INTERNAL, retry=True),
    Reason.OUT_OF_MEMORY_BUDGET: Handling(
        status="RESOURCE_EXHAUSTED", exit_code=EXIT_RETRY, retry=True
    ),
    Reason.MALFORMED: _BAD_PUSH,
    Reason.ROLLED_BACK: _DROPPED,
    Reason.DIGEST_MISMATCH: _BAD_BYTES,
    Reason.NO_DONOR: _LATER,
    Reason.RECOVERY_VOID: _DROPPED,
    Reason.LEASE_LOST: _DROPPED,
    Reason.DATA_SET_ASIDE: _DROPPED,
    Reason.SNAPSHOT_FAILED: Handling(status="ABORTED", exit_code=EXIT_STORAGE, retry=True),
    Reason.SNAPSHOT_NOT_FOUND: Handling(status="NOT_FOUND", exit_code=EXIT_USAGE),
    Reason.FRESH_STATE: _DROPPED,
    Reason.CHECKPOINT_FAILED: _STORAGE,
    Reason.MEMORY_TOO_SMALL: _DROPPED,
    Reason.WEIGHTS_REPLACED: _DROPPED,
    Reason.COPIES_GUESSED: _DROPPED,
    Reason.STATE_NOT_MERGED: _DROPPED,
    Reason.STALLED: _DROPPED,
    Reason.NOT_STEPPING: _DROPPED,
    Reason.LOSS_DIVERGED: _DROPPED,
    Reason.LOSS_NOT_FINITE: _DROPPED,
    Reason.LEARNER_FAILED: _DROPPED,
    Reason.LOSS_SPIKE: _DROPPED,
    Reason.LEARNER_DIFFERS: _DROPPED,
    Reason.SAME_BATCHES: _REFUSED,
    Reason.DATA_REPLAYED: _DROPPED,
    Reason.DATA_NOT_RESUMED: _DROPPED,
    Reason.SHARDS_UNEVEN: _DROPPED,
    Reason.SEED_DIFFERS: _DROPPED,
    Reason.SOURCE_REPEATS: _DROPPED,
    Reason.STAGES_NOT_FITTED: _DROPPED,
    Reason.SOURCES_UNNAMED: _DROPPED,
    Reason.ISLAND_SHRUNK: _DROPPED,
    Reason.RATES_DIFFER: _DROPPED,
    Reason.WORK_DISCARDED: _DROPPED,
    Reason.SCHEDULE_NOT_FITTED: _DROPPED,
    Reason.TRAINER_LENGTH: _DROPPED,
    Reason.ENDING_GUESSED: _DROPPED,
    Reason.FEATURE_DISABLED: _DROPPED,
    Reason.TOKENS_NOT_COUNTED: _DROPPED,
    Reason.TOKENS_EXCEEDED: _DROPPED,
    Reason.FRAGMENTS_UNMERGED: _DROPPED,
    Reason.ENDED_EARLY: _REFUSED,
    Reason.STANDBY_SLOW: _DROPPED,
    Reason.SHARED_NODE: _DROPPED,
    Reason.STANDBY_DROPPED: _DROPPED,
    Reason.LINK_SLOW: _DROPPED,
    Reason.SHARD_SLOW: _DROPPED,
    Reason.SHARD_STALLED: _DROPPED,
    Reason.FLATTENING_SKIPPED: _DROPPED,
    Reason.RELAY_LOST: _DROPPED,
    Reason.RELAY_UNUSED: _DROPPED,
    Reason.STORE_CORRUPT: _STORAGE,
    Reason.STORE_LOST: _STORAGE,
    Reason.STORE_TOO_NEW: Handling(status="FAILED_PRECONDITION", exit_code=EXIT_INCOMPATIBLE),
    Reason.STORE_REMOVED: Handling(status="UNAVAILABLE", exit_code=EXIT_RETRY, retry=True),
    Reason.STORE_LOCKED: _STORAGE,
    Reason.DISK_FULL: _STORAGE,
    Reason.STORAGE_FAILED: _STORAGE,
    Reason.MEMBERSHIP_UNAVAILABLE: _LATER,
    Reason.TAPE_NOT_FOUND: _USAGE,
    Reason.TAPE_CORRUPT: _STORAGE,
    Reason.TAPE_TOO_NEW: _INCOMPATIBLE,
    Reason.NOT_REPLAYABLE: _INCOMPATIBLE,
    Reason.REPLAY_DIVERGED: _INCOMPATIBLE,
    Reason.UNIMPLEMENTED: Handling(status="UNIMPLEMENTED", exit_code=EXIT_INTERNAL),
    Reason.INTERNAL: Handling(status="INTERNAL", exit_code=EXIT_INTERNAL),
}


class DilocoError(Exception):
    """Root of every error of this project.

    Args:
        reason: stable code from the catalogue.
        message: describes the problem, its location and the remedy.
        **details: small facts for logs and ``ErrorInfo.metadata`` (fragment, learner, path, ...).

    Attributes:
        reason: the code.
        message: the sentence without the code.
        details: the facts, as text.
    """

    def __init__(self, reason: Reason, message: str, **details: object) -> None:
        super().__init__(f"{reason}: {message}")
        self.reason = reason
        self.message = message
        self.details = {key: str(value) for key, value in details.items()}

    def __reduce__(self) -> tuple[object, ...]:
        """Lets Ray or a process pool pass the error on. The default would call ``__init__``."""
        return type(self).__new__, (type(self), *self.args), vars(self)

    @property
    def entry(self) -> Handling:
        """How the catalogue handles this reason."""
        return CATALOGUE[self.reason]

    @property
    def exit_code(self) -> int:
        """Exit code of a process that ends for this error."""
        return self.entry.exit_code

    @property
    def is_permanent(self) -> bool:
        """Whether a process that ends for this error would meet it again after a restart."""
        return self.exit_code in PERMANENT_EXIT_CODES


class UsageError(DilocoError, ValueError):
    """The user's mistake: settings, data, files or arguments that cannot be right."""


def reason_of(code: str) -> Reason:
    """Returns the reason for a code from another process, or ``INTERNAL`` if it is unknown."""
    try:
        return Reason(code)
    except ValueError:
        return Reason.INTERNAL
