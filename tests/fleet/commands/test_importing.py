"""Commands import their libraries out of the garbage collector's sight."""

import gc
import sys
from types import ModuleType
from unittest import mock

import pytest

from diloco_fleet.commands.importing import importing


@pytest.mark.parametrize("imports", [False, True])
def test_the_collector_rests_and_only_new_modules_are_frozen(monkeypatch, imports):
    monkeypatch.setattr(gc, "freeze", freeze := mock.Mock())
    was_enabled = gc.isenabled()
    with importing():
        assert not gc.isenabled()
        if imports:
            monkeypatch.setitem(sys.modules, "a_large_library", ModuleType("a_large_library"))
    assert (gc.isenabled(), freeze.called) == (was_enabled, imports)
