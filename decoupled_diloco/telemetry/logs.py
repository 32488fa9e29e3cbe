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
from typing import Final, Literal, TextIO

from decoupled_diloco.errors import Reason
from decoupled_diloco.spool import Spool, write_all

LogFormat = Literal["text", "json"]
LOG_FORMATS: Final[tuple[LogFormat, ...]] = ("text", "json")
"""The formats of ``--log-format``."""

_OWN_FIELDS: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


def extra_fields(record: logging.LogRecord) -> dict[str, object]:
    """The facts that were logged with ``extra=``, in the order given."""
    return {key: value for key, value in vars(record).items() if key not in _OWN_FIELDS}


def _time_of(record: logging.LogRecord) -> datetime:
    return datetime.fromtimestamp(record.created, tz=UTC)


class JsonFormatter(logging.Formatter):
    """One JSON object per line: time, level, logger, process, message, the extra fields.

    An extra field never replaces one of ours. A traceback goes into ``exception``.
    """

    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        """Formats one record."""
        fields: dict[str, object] = {
            "time": _time_of(record).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "process": self._process,
            "message": record.getMessage(),
        }
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        # First for the order of the keys, last so that ours win.
        return json.dumps(fields | extra_fields(record) | fields, default=str)


class TextFormatter(logging.Formatter):
    """``12:34:56.789 I process message key=value ...`` in UTC; a traceback follows on own lines."""

    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        """Formats one record."""
        clock = _time_of(record).strftime("%H:%M:%S.%f")[:-3]
        message = record.getMessage().replace("\r", "\\r").replace("\n", "\\n")
        line = f"{clock} {record.levelname[:1]} {self._process} {message}"
        for key, value in extra_fields(record).items():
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


def configure_logging(
    *,
    log_format: LogFormat = "text",
    level: int | str = logging.INFO,
    process: str,
    stream: TextIO | None = None,
) -> None:
    """Sends all logs of this process to a stream; for entry points only.

    Args:
        log_format: "text" or "json".
        level: lowest level that is shown.
        process: name of this process in every line, for example "learner-0".
        stream: where the lines go; stderr where None.
    """
    handler = logging.StreamHandler(stream if stream is not None else _standard_error())
    formatter = JsonFormatter if log_format == "json" else TextFormatter
    handler.setFormatter(formatter(process))
    root = logging.getLogger()
    for old in root.handlers[:]:
        root.removeHandler(old)
    root.addHandler(handler)
    root.setLevel(level)
    # The S3 client logs at INFO where it found each setting, and request headers at DEBUG.
    # Numba logs each instruction that it compiles.
    for name in ("botocore", "aiobotocore", "numba"):
        logging.getLogger(name).setLevel(max(root.level, logging.WARNING))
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
