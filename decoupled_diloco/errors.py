"""The catalogue of errors, each with a stable reason code.

A reason code travels unchanged from the process that detects an error to the one that handles it.
It is the ``reason`` of the ``google.rpc.ErrorInfo`` on the wire, appears in logs and metrics, and
determines the exit code. Codes are never renamed or reused.

    DilocoError                 root of every error that this project raises
      UsageError (ValueError)   the user's mistake: settings, data, files, arguments
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Self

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


@dataclass(frozen=True, slots=True)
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


_USAGE = Handling("INVALID_ARGUMENT", EXIT_USAGE)
_INCOMPATIBLE = Handling("INVALID_ARGUMENT", EXIT_INCOMPATIBLE)
_FENCED = Handling("FAILED_PRECONDITION", EXIT_INCOMPATIBLE)
_REFUSED = Handling("FAILED_PRECONDITION", EXIT_USAGE)
_LATER = Handling("UNAVAILABLE", EXIT_RETRY, retry=True)
_DROPPED = Handling("ABORTED", EXIT_RETRY, retry=True)
_BAD_BYTES = Handling("DATA_LOSS", EXIT_INTERNAL, retry=True)
_BAD_PUSH = Handling("INVALID_ARGUMENT", EXIT_INTERNAL)
_FORBIDDEN = Handling("PERMISSION_DENIED", EXIT_INCOMPATIBLE)
_STORAGE = Handling("INTERNAL", EXIT_STORAGE)
_FAILED = Handling("INTERNAL", EXIT_INTERNAL)
_EXHAUSTED = Handling("RESOURCE_EXHAUSTED", EXIT_RETRY, retry=True)
_UNKNOWN_CALLER = Handling("UNAUTHENTICATED", EXIT_RETRY, retry=True)


class Reason(StrEnum):
    """Stable reason codes, each with its `Handling`. The value equals the name.

    ``make docs`` copies each code's description into the manual. A code with a remedy is listed
    there as a warning, which does not stop the run.
    """

    handling: Handling

    def __new__(cls, code: str, handling: Handling = _FAILED) -> Self:
        """Makes a member. Looking one up, as in ``Reason(code)``, does not come here."""
        member = str.__new__(cls, code)
        member._value_ = code
        member.handling = handling
        return member

    # settings, arguments, data
    CONFIG_INVALID = "CONFIG_INVALID", _USAGE
    """A setting or an argument has an invalid value."""
    CONFIG_UNKNOWN_KEY = "CONFIG_UNKNOWN_KEY", _USAGE
    """A key or a variable is not the name of a setting."""
    CONFIG_CONFLICT = "CONFIG_CONFLICT", _USAGE
    """Settings contradict each other, the stored run, the script or the machine's size."""
    QUORUM_ABOVE_LEARNERS = "QUORUM_ABOVE_LEARNERS", _USAGE
    """The quorum is higher than the number of learners."""
    PORT_IN_USE = "PORT_IN_USE", _USAGE
    """Another process listens on the port."""
    DATA_MISSING = "DATA_MISSING", _USAGE
    """The training data cannot be found or read."""
    DATA_EMPTY = "DATA_EMPTY", _USAGE
    """The training data has too little to train on."""
    DATA_BINARY = "DATA_BINARY", _USAGE
    """A data file is damaged, or has a format that cannot be read."""
    DATA_MISMATCH = "DATA_MISMATCH", _INCOMPATIBLE
    """A learner's corpus, source, fingerprint or tokenizer is not the run's.

    A detected tokenizer gives a warning, and the others are refused.

    Remedy: Drain the learner that is wrong, and correct it.
    """
    RUN_NOT_FOUND = "RUN_NOT_FOUND", _USAGE
    """There is no run under that name or path."""
    DEVICE_UNAVAILABLE = "DEVICE_UNAVAILABLE", _USAGE
    """The requested device is not available."""
    COMMAND_FAILED = "COMMAND_FAILED", _FAILED
    """The launched command failed."""
    # chaos
    FAULT_IMPOSSIBLE = "FAULT_IMPOSSIBLE", _USAGE
    """A chaos scenario has a fault that cannot be injected into this fleet."""
    TARGET_NOT_FOUND = "TARGET_NOT_FOUND", _USAGE
    """A chaos scenario names a process that the fleet lacks."""
    ENGINE_UNAVAILABLE = "ENGINE_UNAVAILABLE", _USAGE
    """A command cannot reach Docker or Kubernetes."""
    # joining
    PROTOCOL_MISMATCH = "PROTOCOL_MISMATCH", _FENCED
    """The two processes have no protocol version in common."""
    RUN_MISMATCH = "RUN_MISMATCH", _FENCED
    """A process, store or snapshot belongs to another run."""
    LAYOUT_MISMATCH = "LAYOUT_MISMATCH", _INCOMPATIBLE
    """The model's tensors are not those of the run."""
    LAYOUT_IMPOSSIBLE = "LAYOUT_IMPOSSIBLE", _INCOMPATIBLE
    """The model cannot be split into fragments."""
    NO_SHARD_LEFT = "NO_SHARD_LEFT", _REFUSED
    """Every fixed data shard belongs to another learner that has not been drained."""
    UNKNOWN_LEARNER = "UNKNOWN_LEARNER", Handling("NOT_FOUND", EXIT_RETRY, retry=True)
    """The leader does not know this learner id."""
    FENCED = "FENCED", _FENCED
    """A newer process has joined under the same learner id."""
    STALE_TERM = "STALE_TERM", Handling("FAILED_PRECONDITION", EXIT_RETRY, retry=True)
    """The message belongs to the term of an earlier leader."""
    NOT_LEADING = "NOT_LEADING", _LATER
    """This synchronizer is not the leader."""
    BAD_CLAIM = "BAD_CLAIM", _FORBIDDEN
    """A peer did not prove that it holds the run's key."""
    LEADS_ALREADY = "LEADS_ALREADY", _REFUSED
    """The synchronizer that was to be promoted leads already."""
    HUB_ANSWERS = "HUB_ANSWERS", _REFUSED
    """A forced promotion was refused, because a leader answers or holds the lease."""
    QUARANTINED = "QUARANTINED", _DROPPED
    """A learner is left out of the merges, because its pushes kept failing or harmed its peers.

    Remedy: Repair the learner, or drain it.
    """
    TOO_MANY_STREAMS = "TOO_MANY_STREAMS", _EXHAUSTED
    """A peer has more open streams than its limit allows."""
    DRAINING = "DRAINING", _LATER
    """The server is shutting down."""
    STARTING = "STARTING", _LATER
    """The server is still starting."""
    UNAVAILABLE = "UNAVAILABLE", _LATER
    """The other process cannot be reached, or cannot serve now."""
    # authentication and authorization
    # Certificates and tokens are read again when their files change: the next attempt may succeed.
    TLS_FAILED = "TLS_FAILED", _LATER
    """Only one side uses TLS, or a certificate is untrusted, expired or for another host."""
    UNAUTHENTICATED = "UNAUTHENTICATED", _UNKNOWN_CALLER
    """The certificate has no role, or the token is unknown."""
    CERTIFICATE_EXPIRED = "CERTIFICATE_EXPIRED", _UNKNOWN_CALLER
    """The certificate expired while its connection was open."""
    IDENTITY_MISMATCH = "IDENTITY_MISMATCH", _FORBIDDEN
    """The credential names another identity than the caller claims."""
    PERMISSION_DENIED = "PERMISSION_DENIED", _FORBIDDEN
    """The credential's role does not allow the call, or it is on the deny list."""
    # pushes
    NOT_ASKED = "NOT_ASKED", _DROPPED
    """The leader did not ask for this push."""
    NOT_READY = "NOT_READY", _DROPPED
    """The learner had no step to push."""
    TOO_LATE = "TOO_LATE", _DROPPED
    """The round went on before the push arrived."""
    NO_PROGRESS = "NO_PROGRESS", _DROPPED
    """A transfer stalled."""
    LEARNER_GONE = "LEARNER_GONE", _DROPPED
    """The learner disconnected during a transfer."""
    DUPLICATE = "DUPLICATE", Handling("ALREADY_EXISTS", EXIT_INTERNAL)
    """The same push was accepted before."""
    ALREADY_MERGED = "ALREADY_MERGED", _DROPPED
    """The push includes work that is merged already."""
    STALE_BASE = "STALE_BASE", _DROPPED
    """The push was computed from a version that is too old."""
    BASE_MISMATCH = "BASE_MISMATCH", _DROPPED
    """A push or update was computed from a version that its receiver does not have."""
    UNKNOWN_FRAGMENT = "UNKNOWN_FRAGMENT", Handling("NOT_FOUND", EXIT_INTERNAL)
    """The run has no fragment with that number."""
    NON_FINITE = "NON_FINITE", _BAD_PUSH
    """The values include NaN or infinity."""
    NORM_BOUND = "NORM_BOUND", _BAD_PUSH
    """The push's norm is implausibly large."""
    BAD_COUNTERS = "BAD_COUNTERS", _BAD_PUSH
    """The push claims an impossible number of steps or tokens."""
    TRUNCATED = "TRUNCATED", _BAD_BYTES
    """The payload ended early."""
    OVERSIZED = "OVERSIZED", _BAD_PUSH
    """A message or payload exceeds its limit."""
    CORRUPT = "CORRUPT", _BAD_BYTES
    """The payload was damaged on its way."""
    CODEC_MISMATCH = "CODEC_MISMATCH", _BAD_PUSH
    """The payload has another codec than expected."""
    OFFSET_MISMATCH = "OFFSET_MISMATCH", Handling("OUT_OF_RANGE", EXIT_INTERNAL, retry=True)
    """A chunk does not begin where the previous one ended."""
    OUT_OF_MEMORY_BUDGET = "OUT_OF_MEMORY_BUDGET", _EXHAUSTED
    """The transfer does not fit into the memory that the server allows for it."""
    MALFORMED = "MALFORMED", _BAD_PUSH
    """A message is invalid."""
    ROLLED_BACK = "ROLLED_BACK", _DROPPED
    """The push was computed from a version that an operator has rolled back."""
    # updates
    DIGEST_MISMATCH = "DIGEST_MISMATCH", _BAD_BYTES
    """A fragment does not have the digest that was announced for it."""
    # recovery, data, snapshots
    NO_DONOR = "NO_DONOR", _LATER
    """No peer can give its optimizer state."""
    RECOVERY_VOID = "RECOVERY_VOID", _DROPPED
    """The transfer of a peer's optimizer state was given up."""
    LEASE_LOST = "LEASE_LOST", _DROPPED
    """The learner's data leases went to others, so it reloads the model and joins again."""
    DATA_SET_ASIDE = "DATA_SET_ASIDE", _DROPPED
    """Scripts kept failing on a few leased samples, which the run now leaves out.

    Remedy: Repair the record, or skip it in the script.
    """
    SNAPSHOT_FAILED = "SNAPSHOT_FAILED", Handling("ABORTED", EXIT_STORAGE, retry=True)
    """A snapshot could not be written.

    Remedy: Repair the storage that the message names.
    """
    SNAPSHOT_NOT_FOUND = "SNAPSHOT_NOT_FOUND", Handling("NOT_FOUND", EXIT_USAGE)
    """There is no complete snapshot of that name."""
    # health of the training
    FRESH_STATE = "FRESH_STATE", _DROPPED
    """A learner began in mid-run without its whole optimizer state, or its schedule began again.

    Remedy: Turn checkpoints on, and name the scheduler in `stateful`.
    """
    CHECKPOINT_FAILED = "CHECKPOINT_FAILED", _STORAGE
    """A learner's checkpoint failed, is damaged, or takes longer than the stop timeout.

    Remedy: Repair the storage that the message names, or raise the stop timeout.
    """
    MEMORY_TOO_SMALL = "MEMORY_TOO_SMALL", _DROPPED
    """A learner's memory limit cannot hold the copy for its checkpoint.

    Remedy: Raise the limit to the figure in the message, or use more nodes.
    """
    WEIGHTS_REPLACED = "WEIGHTS_REPLACED", _DROPPED
    """A script replaced the weights.

    The message says whether the learner undid that.

    Remedy: Load checkpoints before you enter the `Learner`.
    """
    COPIES_GUESSED = "COPIES_GUESSED", _DROPPED
    """Updates move some optimizer state, because it looks like a copy of the weights.

    Remedy: Declare with `weight_copies` whether it is one.
    """
    STATE_NOT_MERGED = "STATE_NOT_MERGED", _DROPPED
    """Something is learned but not merged, such as a buffer, a frozen parameter or a master weight.

    Remedy: Declare it with `merged_buffers`, `frozen_weights`, `weight_copies` or `placement`.
    """
    STALLED = "STALLED", _DROPPED
    """A learner hangs, or skips every step.

    Remedy: Read its log, and restart it.
    """
    NOT_STEPPING = "NOT_STEPPING", _DROPPED
    """A learner runs forward passes, but has taken no step for many syncs.

    Remedy: Restart it if it skips every step. Put a long evaluation inside `learner.paused()`.
    """
    LOSS_DIVERGED = "LOSS_DIVERGED", _DROPPED
    """One learner's loss rose, and that of its peers did not.

    Remedy: Check its data and hardware, unless its data changed on purpose.
    """
    LOSS_NOT_FINITE = "LOSS_NOT_FINITE", _DROPPED
    """A learner reported a loss that is NaN or infinite.

    Remedy: Check its data, its learning rate and its precision.
    """
    LEARNER_FAILED = "LEARNER_FAILED", _DROPPED
    """A learner's process failed, and the learner has not stepped since.

    Remedy: Mend the error in the quoted output, and start it again.
    """
    LOSS_SPIKE = "LOSS_SPIKE", _DROPPED
    """The loss of most learners rose.

    Remedy: If it does not recover, restore an earlier snapshot.
    """
    LEARNER_DIFFERS = "LEARNER_DIFFERS", _DROPPED
    """One learner's loss or pushes differ widely from those of its peers.

    Remedy: Check its labels, tokenizer, code and hardware, unless its data differs on purpose.
    """
    SAME_BATCHES = "SAME_BATCHES", _REFUSED
    """Two learners train on the same batches. The second stops, unless the shards are fixed.

    Remedy: Read the data through `learner.batches`, or seed its generator with `learner.seed()`.
    """
    DATA_REPLAYED = "DATA_REPLAYED", _DROPPED
    """A restarted learner or a branch trains data again.

    Remedy: Use `learner.batches` or `learner.seed()`. In a branch, keep `num_learners`.
    """
    DATA_NOT_RESUMED = "DATA_NOT_RESUMED", _DROPPED
    """After a restart, a loader began anew, or continued at a place that could not be verified.

    Remedy: If that is wrong, give `batches` the number of batches to skip as `start`.
    """
    SHARDS_UNEVEN = "SHARDS_UNEVEN", _DROPPED
    """One learner repeats its data shard, while another is far from the end of its own.

    Remedy: Use data leases, or size the data shards by the learners' speeds.
    """
    SEED_DIFFERS = "SEED_DIFFERS", _DROPPED
    """A script's shuffle seed is not the one that the run has recorded for its data.

    Remedy: Use one seed on all learners, and give other data another name.
    """
    SOURCE_REPEATS = "SOURCE_REPEATS", _DROPPED
    """A data set is too small for its weight or the batch size, so it repeats many times.

    Remedy: Use more data, or a lower batch size or weight.
    """
    STAGES_NOT_FITTED = "STAGES_NOT_FITTED", _DROPPED
    """A mixture will fail in a later stage.

    Remedy: Correct it.
    """
    SOURCES_UNNAMED = "SOURCES_UNNAMED", _DROPPED
    """Only their lengths tell some data sets apart.

    Remedy: Name them, perhaps by `Source(was_unnamed=True)`, and give every learner the same data.
    """
    ISLAND_SHRUNK = "ISLAND_SHRUNK", _DROPPED
    """An island with `min_nodes` trains without some of its nodes.

    Remedy: Start the missing nodes, and it takes them back.
    """
    RATES_DIFFER = "RATES_DIFFER", _DROPPED
    """The learners' learning rates differ widely at one global step.

    Remedy: Pass the `scheduler`, or use `learner.progress`. For trainers, give the run a length.
    """
    WORK_DISCARDED = "WORK_DISCARDED", _DROPPED
    """Much of a learner's work does not reach the model.

    Remedy: Change the setting that the message names.
    """
    SCHEDULE_NOT_FITTED = "SCHEDULE_NOT_FITTED", _DROPPED
    """A learning-rate schedule does not fit the run, or was fitted to it by inference.

    Remedy: Pass `scheduler_steps`. In a branch, set `branch_schedule`.
    """
    TRAINER_LENGTH = "TRAINER_LENGTH", _DROPPED
    """The run ends before its trainer would, neither has an end, or a trainer counts from 0 again.

    Remedy: If that is not intended, change the run's length or the trainer's limit, or pass
    `stage`.
    """
    ENDING_GUESSED = "ENDING_GUESSED", _DROPPED
    """After SIGTERM, a learner of 0.8.0 guessed whether the code after the `with` block runs.

    Remedy: Pass `exit_on_sigterm=False` if that code saves a checkpoint, and `True` if it saves a
    final model.
    """
    FEATURE_DISABLED = "FEATURE_DISABLED", _DROPPED
    """One feature is off, because it needs PyTorch, or a name that an installed library lacks.

    Remedy: For a library, upgrade this package, or install the version from its lock file.
    """
    TOKENS_NOT_COUNTED = "TOKENS_NOT_COUNTED", _DROPPED
    """The run ends at `total_tokens`, but a learner counts samples or nothing.

    Remedy: Declare the tokens as the message says.
    """
    TOKENS_EXCEEDED = "TOKENS_EXCEEDED", _DROPPED
    """The run ended more than 5 % above `total_tokens`, so the rate may not have decayed.

    Remedy: Restore an earlier snapshot, or resume with more tokens.
    """
    FRAGMENTS_UNMERGED = "FRAGMENTS_UNMERGED", _DROPPED
    """The run ends before every fragment is merged once, so part of the model is untrained.

    Remedy: Make the run longer.
    """
    ENDED_EARLY = "ENDED_EARLY", _REFUSED
    """The scripts ended long before the run's length was reached.

    Remedy: Loop until `learner.finished`.
    """
    STANDBY_SLOW = "STANDBY_SLOW", _DROPPED
    """Waiting for a standby slows the rounds.

    Remedy: Check its link, its disk and its shards, or set `slow_standby` to `drop`.
    """
    SHARED_NODE = "SHARED_NODE", _DROPPED
    """The leader and its standby run on the same Kubernetes node.

    Remedy: Delete the standby's pod once another node is free.
    """
    STANDBY_DROPPED = "STANDBY_DROPPED", _DROPPED
    """A slow standby is kept out of the in-sync set, so it cannot take over.

    Remedy: Check its link, its disk and its shards. It returns once it keeps up.
    """
    LINK_SLOW = "LINK_SLOW", _DROPPED
    """Waiting for a learner's pushes or updates slows the rounds.

    Remedy: Check its link for packet loss and congestion, or choose smaller codecs.
    """
    SHARD_SLOW = "SHARD_SLOW", _DROPPED
    """Waiting for one synchronizer shard slows the rounds.

    Remedy: Check its disk, its cores and its link.
    """
    SHARD_STALLED = "SHARD_STALLED", _DROPPED
    """A synchronizer shard answers heartbeats, but does not finish its work.

    Remedy: Repair its disk, and restart it.
    """
    FLATTENING_SKIPPED = "FLATTENING_SKIPPED", _DROPPED
    """The hub is too small for flattening, so rounds take Nesterov's plain step.

    Remedy: Give it what the message names, and resume with the recipe that it names.
    """
    RELAY_LOST = "RELAY_LOST", _DROPPED
    """A site's relay is gone, so its link carries the traffic of every learner.

    Remedy: Restart the relay.
    """
    RELAY_UNUSED = "RELAY_UNUSED", _DROPPED
    """A relay serves no learner.

    Remedy: Compare its `--site` with the learners' `DILOCO_SITE`, and check that they reach it.
    """
    # storage
    STORE_CORRUPT = "STORE_CORRUPT", _STORAGE
    """A file in a store is damaged.

    A running process repairs it. A starting one turns to a peer or a snapshot, or else exits.

    Remedy: Check that disk.
    """
    STORE_LOST = "STORE_LOST", _STORAGE
    """A store that held the run is missing or empty."""
    STORE_TOO_NEW = "STORE_TOO_NEW", _FENCED
    """A later release wrote the store."""
    STORE_REMOVED = "STORE_REMOVED", _LATER
    """The store was deleted while in use."""
    STORE_LOCKED = "STORE_LOCKED", _STORAGE
    """Another process holds the store."""
    DISK_FULL = "DISK_FULL", _STORAGE
    """The disk is full."""
    STORAGE_FAILED = "STORAGE_FAILED", _STORAGE
    """A file or object could not be read or written."""
    MEMBERSHIP_UNAVAILABLE = "MEMBERSHIP_UNAVAILABLE", _LATER
    """Redis does not answer."""
    # tapes
    TAPE_NOT_FOUND = "TAPE_NOT_FOUND", _USAGE
    """There is no tape at that path."""
    TAPE_CORRUPT = "TAPE_CORRUPT", _STORAGE
    """The tape is damaged."""
    TAPE_TOO_NEW = "TAPE_TOO_NEW", _INCOMPATIBLE
    """A later release wrote the tape."""
    NOT_REPLAYABLE = "NOT_REPLAYABLE", _INCOMPATIBLE
    """The tape lacks records, or a loop other than the shipped trainer took part."""
    REPLAY_DIVERGED = "REPLAY_DIVERGED", _INCOMPATIBLE
    """A replayed round differs from the recorded one."""
    # other
    UNIMPLEMENTED = "UNIMPLEMENTED", Handling("UNIMPLEMENTED", EXIT_INTERNAL)
    """The other process does not support the call."""
    INTERNAL = "INTERNAL", _FAILED
    """An unexpected error occurred, which is probably a bug."""


HARMFUL = frozenset({Reason.NORM_BOUND, Reason.NON_FINITE})
"""The refusals of a push after which its learner gives up that work."""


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
        return self.reason.handling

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


def invalid(message: str, **details: object) -> UsageError:
    """Returns the error for a setting, an argument or a file with an invalid value."""
    return UsageError(Reason.CONFIG_INVALID, message, **details)


def conflict(message: str, **details: object) -> UsageError:
    """Returns the error for valid values that contradict each other."""
    return UsageError(Reason.CONFIG_CONFLICT, message, **details)


def reason_of(code: str) -> Reason:
    """Returns the reason for a code from another process, or ``INTERNAL`` if it is unknown."""
    return Reason(code) if code in Reason else Reason.INTERNAL
