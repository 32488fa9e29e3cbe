"""Structured logs: one event per line, as text for people or JSON for machines.

Libraries only ever call ``logging.getLogger(__name__)`` and put facts into ``extra``; the entry
points of the processes call ``configure_logging`` once.
"""

import json
import logging
import sys
import time
from datetime import UTC, datetime
from functools import partial
from typing import Final, TextIO

from decoupled_diloco.errors import Reason
from decoupled_diloco.spool import Spool, write_all

LOG_FORMATS: Final = ("text", "json")
"""The formats of ``--log-format``."""

_OWN_FIELDS: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


class _Formatter(logging.Formatter):
    """Writes a record as one line, with its time in UTC and the fields given as ``extra``."""

    def __init__(self, log_format: str, process: str) -> None:
        super().__init__()
        self._write = self._as_json if log_format == "json" else self._as_text
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        extra = {key: value for key, value in vars(record).items() if key not in _OWN_FIELDS}
        return self._write(record, datetime.fromtimestamp(record.created, UTC), extra)

    def _as_json(self, record: logging.LogRecord, at: datetime, extra: dict[str, object]) -> str:
        """An extra field never replaces one of ours. A traceback goes into ``exception``."""
        fields: dict[str, object] = {
            "time": at.isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "process": self._process,
            "message": record.getMessage(),
        }
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        # First for the order of the keys, last so that ours win.
        return json.dumps(fields | extra | fields, default=str)

    def _as_text(self, record: logging.LogRecord, at: datetime, extra: dict[str, object]) -> str:
        """``12:34:56.789 I process message key=value ...``; a traceback follows on own lines."""
        clock = at.strftime("%H:%M:%S.%f")[:-3]
        message = record.getMessage().replace("\r", "\\r").replace("\n", "\\n")
        line = f"{clock} {record.levelname[:1]} {self._process} {message}"
        for key, value in extra.items():
            text = str(value)
            quoted = not text or any(c.isspace() or c in '"=' for c in text)
            line += f" {key}={json.dumps(text, ensure_ascii=False) if quoted else text}"
        if record.exc_info:
            line += "\n" + self.formatException(record.exc_info)
        return line


class _SpooledOutput:
    """Writes to a descriptor without depending on it, since a log may lie on storage that hangs."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._spool = Spool("the log")

    def write(self, text: str) -> None:
        data = text.encode(errors="backslashreplace")
        self._spool.submit(partial(write_all, self._descriptor, data))


def _standard_error() -> TextIO | _SpooledOutput:
    try:
        return _SpooledOutput(sys.stderr.fileno())
    except AttributeError, ValueError:  # The stream is closed, or is not a file.
        return sys.stderr


def configure_logging(*, log_format: str = "text", process: str) -> None:
    """Sends all logs of this process, from INFO up, to stderr; for entry points only.

    Args:
        log_format: one of `LOG_FORMATS`.
        process: name of this process in every line, for example "learner-0".
    """
    handler = logging.StreamHandler(_standard_error())
    handler.setFormatter(_Formatter(log_format, process))
    logging.root.handlers[:] = [handler]
    logging.root.setLevel(logging.INFO)
    # The S3 client logs at INFO where it found each setting, and request headers at DEBUG.
    # Numba logs each instruction that it compiles.
    for name in ("botocore", "aiobotocore", "numba"):
        logging.getLogger(name).setLevel(logging.WARNING)
    logging.captureWarnings(capture=True)


class StartUp:
    """Chooses the log level while a process waits for a leader that it has never reached.

    The processes of a fleet start in any order, so at first such a wait is no fault.
    """

    _PATIENCE_S: Final = 30.0
    _USUAL: Final = frozenset({Reason.UNAVAILABLE, Reason.STARTING, Reason.NOT_LEADING})

    def __init__(self) -> None:
        self._began_at: float | None = None
        self._is_over = False

    def end(self) -> None:
        """Notes that the leader has answered: every wait from now on is a warning."""
        self._is_over = True

    def level(self, reason: Reason) -> int:
        """INFO for a missing leader within 30 s of the first failure, else WARNING."""
        now = time.monotonic()
        self._began_at = now if self._began_at is None else self._began_at
        is_early = not self._is_over and now - self._began_at < self._PATIENCE_S
        return logging.INFO if is_early and reason in self._USUAL else logging.WARNING


class ChangeLogger:
    """Logs why a subject is waiting, once per change.

    A loop may report its reason on every iteration. A line is logged only when the reason differs
    from that subject's previous one.
    """

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._reasons: dict[str, str] = {}

    def log(
        self,
        subject: str,
        reason: str,
        detail: str = "",
        *,
        level: int = logging.INFO,
        **fields: object,
    ) -> bool:
        """Logs ``subject: reason: detail`` if the reason has changed.

        Args:
            subject: what waits, for example "round 17".
            reason: short stable code; only this is compared with the previous call.
            detail: human-readable explanation.
            level: level of the line.
            **fields: extra fields of the line.

        Returns:
            Whether a line was logged.
        """
        if self._reasons.get(subject) == reason:
            return False
        self._reasons[subject] = reason
        text = f"{subject}: {reason}" + (f": {detail}" if detail else "")
        self._logger.log(level, "%s", text, extra={"subject": subject, "reason": reason, **fields})
        return True

    def reason(self, subject: str) -> str | None:
        """Returns the last reason logged for a subject, or None."""
        return self._reasons.get(subject)

    def forget(self, subject: str) -> None:
        """Drops a subject without logging, so that its next reason is logged again."""
        self._reasons.pop(subject, None)
