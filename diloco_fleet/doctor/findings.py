"""The results of the doctor's checks."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from decoupled_diloco.errors import EXIT_OK, DilocoError, Reason


class Check(StrEnum):
    """The checks, in the order in which they are shown."""

    ADDRESS = "address"
    SHARDS = "shards"
    TLS = "tls"
    VERSIONS = "versions"
    CLOCK = "clock"
    ROUND_TRIP = "round_trip"
    DOWNLOAD = "download"
    UPLOAD = "upload"
    DATA = "data"
    LAYOUT = "layout"
    MEMORY = "memory"
    DISK = "disk"
    OPEN_FILES = "open_files"


class IslandCheck(StrEnum):
    """The checks of ``--island``, in the order in which they are shown."""

    NODES = "nodes"
    COLLECTIVE = "collective"
    TRANSPORT = "transport"
    RDMA = "rdma"


class Status(StrEnum):
    """FAIL means that a process cannot join. WARN means that it can, but may be impaired."""

    OK = "ok"
    WARN = "warn"
    FAIL = "fail"
    SKIP = "skip"


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of the report.

    Attributes:
        check: the check that produced it.
        detail: the observation, or why the check was skipped.
        values: the measurements; each name ends in its unit.
        status: the verdict.
        remedy: advice for the user; set for every warning and failure.
        reason: code of a failure, which decides the exit code.
    """

    check: Check | IslandCheck
    detail: str
    values: Mapping[str, float | str] = field(default_factory=dict)
    status: Status = Status.OK
    remedy: str = ""
    reason: Reason | None = None

    def warn(self, remedy: str) -> Finding:
        """Returns this finding as a warning."""
        return replace(self, status=Status.WARN, remedy=remedy, reason=None)

    def fail(self, reason: Reason, remedy: str) -> Finding:
        """Returns this finding as a failure."""
        return replace(self, status=Status.FAIL, remedy=remedy, reason=reason)


def skipped(check: Check | IslandCheck, why: str, remedy: str = "") -> Finding:
    """A check that could not be made."""
    return Finding(check, why, status=Status.SKIP, remedy=remedy)


def failed(check: Check | IslandCheck, error: DilocoError, remedy: str) -> Finding:
    """Turns an error into a failure. It shows the whole message, and then the check's remedy."""
    return Finding(check, error.message).fail(error.reason, remedy)


def exit_code_of(findings: Iterable[Finding]) -> int:
    """Returns the exit code of the first failure, or 0 if there is none."""
    return next((x.reason.handling.exit_code for x in findings if x.reason), EXIT_OK)
