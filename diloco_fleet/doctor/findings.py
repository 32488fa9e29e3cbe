"""What a check finds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from decoupled_diloco.errors import CATALOGUE, EXIT_OK, DilocoError, Reason


class Check(StrEnum):
    """The checks, in the order in which they are shown."""

    ADDRESS = "address"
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


class Status(StrEnum):
    """With FAIL a process cannot take part; with WARN it can, but worse or not for long."""

    OK = "ok"
    WARN = "warn"
    FAIL = "fail"
    SKIP = "skip"


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of the report.

    Attributes:
        check: what was looked at.
        detail: what was seen, or why nothing was.
        values: what was measured; names end in their unit.
        status: the verdict.
        remedy: what to do; of every warning and failure.
        reason: code of a failure, which decides the exit code.
    """

    check: Check
    detail: str
    values: Mapping[str, float | str] = field(default_factory=dict)
    status: Status = Status.OK
    remedy: str = ""
    reason: Reason | None = None

    def warn(self, remedy: str) -> Finding:
        """The same as a warning."""
        return replace(self, status=Status.WARN, remedy=remedy, reason=None)

    def fail(self, reason: Reason, remedy: str) -> Finding:
        """The same as a failure."""
        return replace(self, status=Status.FAIL, remedy=remedy, reason=reason)


def skipped(check: Check, why: str, remedy: str = "") -> Finding:
    """A check that could not be made."""
    return Finding(check, why, status=Status.SKIP, remedy=remedy)


def failed(check: Check, error: DilocoError, remedy: str) -> Finding:
    """An error as a failure; ``remedy`` is for one that gives none after a semicolon."""
    what, _, advice = error.message.partition("; ")
    if "status" in error.details:  # in gRPC's words
        what, advice = error.message, ""
    return Finding(check, what).fail(error.reason, advice or remedy)


def exit_code_of(findings: Iterable[Finding]) -> int:
    """That of the first failure's reason; 0 without one."""
    return next((CATALOGUE[x.reason].exit_code for x in findings if x.reason), EXIT_OK)
