"""Waits for a condition that sends no event. Tests and benchmarks share these two functions."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Final

import click

PATIENCE_S: Final = 150.0
"""How long a real process may take on a busy machine. No test asserts that it took less."""
_FIRST_PAUSE_S: Final = 0.005


class WaitError(click.ClickException):
    """A condition did not come true. A benchmark prints the message without a traceback."""


def wait_for[T](
    condition: Callable[[], T | None],
    what: str = "a condition",
    *,
    timeout_s: float = PATIENCE_S,
    poll_s: float = 0.05,
    ended: Callable[[], str] = lambda: "",
) -> T:
    """Polls until the condition returns a true value, and returns that value.

    Args:
        condition: is called at least once.
        what: names the condition in an error.
        timeout_s: the longest wait.
        poll_s: the longest pause. A pause is a tenth of the wait so far, so short waits stay short.
        ended: explains why the condition can no longer come true, and is empty while it can.

    Raises:
        WaitError: time ran out, or ``ended`` gave a reason.
    """
    began = time.monotonic()
    while True:
        # This comes first, because a process may fulfil the condition just before it exits.
        reason = ended()
        if found := condition():
            return found
        if reason:
            raise WaitError(f"stopped waiting for {what}: {reason}")
        waited_s = time.monotonic() - began
        if waited_s >= timeout_s:
            raise WaitError(f"timed out after {timeout_s:g} s waiting for {what}")
        time.sleep(min(max(waited_s / 10, _FIRST_PAUSE_S), poll_s))


async def until(
    condition: Callable[[], object],
    what: str = "a condition",
    *,
    timeout_s: float = 20.0,
    poll_s: float = 0.002,
) -> None:
    """Lets the event loop run until a condition holds. The condition may be a coroutine function.

    Times are those of the loop's clock, which may be virtual.

    Raises:
        TimeoutError: time ran out.
    """
    try:
        async with asyncio.timeout(timeout_s) as limit:
            while True:
                found = condition()
                if await found if inspect.iscoroutine(found) else found:
                    return
                await asyncio.sleep(poll_s)
    except TimeoutError:
        if not limit.expired():
            raise
        raise TimeoutError(f"timed out after {timeout_s:g} s waiting for {what}") from None
