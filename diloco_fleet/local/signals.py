"""Turns the signals that ask a command to stop into calls."""

import signal
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from signal import SIGHUP, SIGINT, SIGTERM, Signals


@contextmanager
def on_stop_signals(
    handle: Callable[[Signals], None], forced: Collection[Signals] = (SIGINT, SIGTERM)
) -> Iterator[None]:
    """Handles the three signals. An ignored one stays so, as nohup expects, unless it is forced."""
    with ExitStack() as stack:
        for number in (SIGINT, SIGTERM, SIGHUP):
            if number in forced or signal.getsignal(number) is not signal.SIG_IGN:
                before = signal.signal(number, lambda received, _: handle(Signals(received)))
                stack.callback(signal.signal, number, before)
        yield
