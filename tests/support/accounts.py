"""Stands in for a second account of the machine, which only root could really use."""

import contextlib
from collections.abc import Iterator
from unittest import mock

from decoupled_diloco.security import accounts


@contextlib.contextmanager
def as_another_account() -> Iterator[None]:
    """Makes the servers of this process see another owner on every socket that they find."""
    ask, search = accounts._ask_linux, accounts._search

    def shifted(*ends: accounts.Endpoint) -> int | None:
        return None if (uid := ask(*ends)) is None else uid + 1

    with mock.patch.multiple(accounts, _ask_linux=shifted, _search=lambda *x: not search(*x)):
        yield
