"""Finds the cause of a failure in a process's output, for all that no journal records.

When one rank fails, all others fail with it, and torchrun exits with 1 whatever happened. Only the
machine on which the failure began should count it.
"""

import re
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from decoupled_diloco.errors import EXIT_RETRY, EXIT_TERMINATED, DilocoError, Reason
from learner_client.core.retry import LOST_PEER

_TAIL_LINES: Final = 25
_TORCHRUN_SUMMARY: Final = re.compile(
    r"distributed/elastic/.*(Sending process \d+ closing signal|failed \(exitcode: [1-9])"
)
_RANK_PREFIX: Final = re.compile(r"^\[rank\d+\]: ?")
_EXCEPTION: Final = re.compile(r"[\w.]+(Error|Exception)\b(:|$)")
_REASON: Final = re.compile(r"(?:error|[\w.]+Error): ([A-Z_]+): (.*)")
"""Matches a ``DilocoError`` as our commands print it, or at the end of a traceback."""
_RANK_ERROR: Final = re.compile(
    r"\[rank(\d+)\]: ?([\w.]+(?:Error|Exception)\b(?::.*)?|.*terminated with exception: .*)$",
    re.MULTILINE,
)
"""A rank's uncaught exception, or the line with which NCCL's watchdog aborts it."""
_SOCKET_ERROR: Final = re.compile(r"(?:Connection\w*|BrokenPipe|Timeout|OS)Error(: .+)")
_RANK_EXIT: Final = re.compile(r"rank +: (\d+) \(local_rank.*\n +exitcode +: (-?\d+) \(pid: (\d+)")
_ENDED_BY_TORCHRUN: Final = re.compile(r"Sending process (\d+) closing signal")
_LOST_RENDEZVOUS: Final = re.compile(
    r"^(torch\.distributed\.[\w.]*(Rendezvous(Closed|Connection|Timeout)|Dist(Network|Store))Error"
    # torchrun's own fault, if the rendezvous closes while this node waits for a free place.
    r"|AttributeError: 'NoneType' object has no attribute 'is_failed')",
    re.MULTILINE,
)
_NUM_MACHINES: Final = re.compile(r"--(?:nnodes|num[-_]machines|num[-_]nodes)[= ](\S+)")


class Cause(Enum):
    """Why the ranks on this machine ended."""

    OWN = auto()
    """One of them raised an error or crashed, or the output does not tell."""
    TERMINATED = auto()
    """They stopped because some rank of the island received SIGTERM."""
    INTERRUPTED = auto()
    """They lost or could not reach a rank on another machine, or asked to be restarted."""


@dataclass(frozen=True, slots=True)
class Failure:
    """The cause, and the error line that describes it; empty if a rank crashed without one."""

    cause: Cause
    error: str = ""


def spans_machines(command: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Whether the launcher in ``command`` expects ranks on other machines."""
    flag = _NUM_MACHINES.search(" ".join(command))
    return (flag[1] if flag else environ.get("PET_NNODES") or "1") not in {"1", "1:1"}


def has_lost_rendezvous(output: str) -> bool:
    """Whether torchrun has ended because another machine closed its rendezvous, or never came."""
    return _LOST_RENDEZVOUS.search(output) is not None


def failure_in(output: str, *, has_remote_ranks: bool, was_ended: bool = False) -> Failure:
    """Returns the first cause of a command's failure.

    Args:
        output: the end of its standard error.
        has_remote_ranks: see `spans_machines`.
        was_ended: whether its launcher or torchrun ended it, because another machine had failed.
    """
    errors = _rank_errors_in(output)
    last = last_error_in(output)
    if own := list({rank: line for rank, line in errors if not _is_consequence(line)}.values()):
        # A rank that closes the island after its crash makes the library raise on the others.
        crashes = [line for line in own if library_error_in(line) is None]
        return Failure(Cause.OWN, (crashes or own)[-1])
    if was_ended:
        return Failure(Cause.INTERRUPTED)
    closed = _ENDED_BY_TORCHRUN.findall(output)
    exits = {rank: int(code) for rank, code, pid in _RANK_EXIT.findall(output) if pid not in closed}
    # Errors have a rank only once the process group exists.
    if errors:
        explained = {rank for rank, _ in errors}
    else:
        explained = {k for k, code in exits.items() if code == 1 and _is_consequence(last)}
    unexplained = {code for rank, code in exits.items() if rank not in explained}
    if unexplained - {-signal.SIGTERM, EXIT_TERMINATED, EXIT_RETRY}:
        return Failure(Cause.OWN, "" if _is_consequence(last) else last)
    if unexplained:
        return Failure(Cause.INTERRUPTED if EXIT_RETRY in unexplained else Cause.TERMINATED, last)
    is_remote = has_remote_ranks and (bool(errors) or _is_consequence(last))
    return Failure(Cause.INTERRUPTED if is_remote else Cause.OWN, last)


def last_error_in(output: str) -> str:
    """Returns the last error line of a process's output, else its last line; empty without any."""
    lines = [_RANK_PREFIX.sub("", line) for line in tail_of(output)]
    ours = [line for line in lines if line.startswith("error: ")]
    raised = [line for line in lines if _EXCEPTION.match(line)]
    return (ours or raised or lines or [""])[-1].strip()


def library_error_in(line: str) -> DilocoError | None:
    """Returns the error that one of our commands or a traceback printed as this line, if any."""
    found = _REASON.fullmatch(line)
    if found is None or found[1] not in Reason.__members__:
        return None
    return DilocoError(Reason[found[1]], found[2])


def tail_of(output: str) -> list[str]:
    """Returns the last lines of output before torchrun's failure summary."""
    lines = output.strip().splitlines()
    end = next((n for n, line in enumerate(lines) if _TORCHRUN_SUMMARY.search(line)), None)
    return (lines[:end] or lines)[-_TAIL_LINES:]


def _rank_errors_in(output: str) -> list[tuple[str, str]]:
    """Returns the ranks' error lines, without socket errors that the library has raised anew."""
    errors = [(rank, line.strip()) for rank, line in _RANK_ERROR.findall(output)]
    ours = [line for _, line in errors if library_error_in(line)]

    def is_raised_anew(line: str) -> bool:
        found = _SOCKET_ERROR.fullmatch(line)
        return found is not None and any(x.endswith(found[1]) for x in ours)

    return [(rank, line) for rank, line in errors if not is_raised_anew(line)]


def _is_consequence(error: str) -> bool:
    """Whether an error only says that another process is gone."""
    ours = library_error_in(error)
    return ours.exit_code == EXIT_RETRY if ours else LOST_PEER.search(error) is not None
