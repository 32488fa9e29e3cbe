"""Shows that a site is training, for a script that prints nothing itself."""

import logging
import math
from functools import partial
from typing import Final

from decoupled_diloco.spool import Spool
from decoupled_diloco.values.curves import RunningMean
from learner_client.state.exchange import Exchange

_LOG = logging.getLogger(__name__)
_FIRST_AFTER_S: Final = 10.0
_EVERY_S: Final = 30.0


class ProgressLines:
    """Logs a line at level INFO after a step now and then. All times are in seconds.

    If the script has not configured logging, the lines go to standard error.
    """

    def __init__(self) -> None:
        self._due_at = math.inf
        self._since = 0.0
        self._num_tokens = 0
        self._loss = RunningMean()
        self._spool = Spool("the progress lines")  # A terminal that hangs must not stop a step.

    def start(self, now: float) -> None:
        """Takes the time at which training begins. Without this call, there are no lines."""
        self._since = now
        self._due_at = now + _FIRST_AFTER_S

    def on_step(self, exchange: Exchange, now: float) -> None:
        """Logs a line if one is due. Its loss and throughput cover the time since the last one."""
        if exchange.counts.loss is not None:
            self._loss.add(exchange.counts.loss)
        if now < self._due_at:
            return
        num_tokens = exchange.counts.num_tokens
        tokens_per_second = (num_tokens - self._num_tokens) / (now - self._since)
        line = _describe(exchange, self._loss.take(), tokens_per_second)
        self._since = now
        self._num_tokens = num_tokens
        self._due_at = now + _EVERY_S
        self._spool.submit(partial(log_line, line))


def _describe(exchange: Exchange, loss: float | None, tokens_per_second: float) -> str:
    progress = exchange.run_progress
    share = f" ({progress.share:.0%})" if progress.share else ""
    parts = [f"diloco: global step {progress.global_step}{share}"]
    if loss is not None:
        parts.append(f"loss {loss:.4g}")
    parts.append(f"tokens/s {tokens_per_second:,.0f}")
    if not exchange.connection.online:
        parts.append("offline")
    return " | ".join(parts)


def log_line(line: str) -> None:
    """Logs a line at level INFO, or writes it to standard error if logging is not configured."""
    level = _LOG.level or logging.getLogger("learner_client").level
    is_silenced = level > logging.INFO or logging.root.manager.disable >= logging.INFO
    if _LOG.hasHandlers():
        _LOG.info("%s", line)
    elif not is_silenced and logging.lastResort is not None:
        logging.lastResort.handle(logging.makeLogRecord({"msg": line, "levelno": logging.INFO}))
