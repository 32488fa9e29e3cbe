"""Retained updates bring a watcher from its version to the published one."""

import weakref

import numpy as np

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.values.versions import Version
from synchronizer_server.fragments.updates import Update, UpdateHistory

NUM_ELEMENTS = 64


class History:
    """One fragment with published copies that the test chooses."""

    def __init__(self, num_retained: int = 4) -> None:
        self.copy = np.arange(NUM_ELEMENTS, dtype=np.float32)
        state = FragmentState.seeded(self.copy)
        self.versions = [Version(1, 0, state.digest())]
        self.history = UpdateHistory(num_retained)
        self.history.start(self.versions, [state])

    def publish(self, delta: float) -> Version:
        codec = get_codec("bf16")
        payload = codec.encode(np.full(NUM_ELEMENTS, delta, np.float32))
        copy = self.copy + codec.decode(payload, NUM_ELEMENTS)
        state = FragmentState.seeded(copy)
        version = Version(1, len(self.versions), state.digest())
        update = Update(
            fragment=0, base=self.versions[-1], result=version, codec="bf16", payload=payload,
            num_elements=NUM_ELEMENTS,
        )  # fmt: skip
        self.history.publish(update, state)
        self.copy = copy
        self.versions.append(version)
        return version

    def steps(self, held: Version | None) -> list[tuple[int | None, int]]:
        """(global step of the base, None for a full fragment; of the result) of each update."""
        return [
            (u.base.global_step if u.base else None, u.result.global_step)
            for u in self.history.plan(0, held)
        ]


def test_a_watcher_gets_the_chain_from_what_it_holds():
    history = History()
    history.publish(1.0)
    history.publish(1.0)
    assert history.steps(history.versions[1]) == [(1, 2)]
    assert history.steps(history.versions[2]) == []


def test_the_chain_gives_way_to_the_whole_fragment_where_that_is_no_larger():
    history = History()
    for _ in range(3):
        history.publish(1.0)
    assert history.steps(history.versions[2]) == [(2, 3)], "one bf16 update is half of fp32"
    assert history.steps(history.versions[1]) == [(None, 3)], "two are as large as the fragment"


def test_an_update_that_changes_nothing_still_moves_the_version():
    """Else the base of every later outer gradient would stay below its own contribution."""
    history = History()
    moved = history.publish(0.0)
    assert moved.digest == history.versions[0].digest
    assert history.steps(history.versions[0]) == [(0, 1)]
    history.publish(1.0)
    assert history.steps(moved) == [(1, 2)], "not the update that changed nothing once more"


def test_version_of_another_lineage_is_replaced_even_if_higher():
    history = History()
    history.publish(1.0)
    assert history.steps(Version(7, 999, b"?" * 32)) == [(None, 1)]
    assert history.steps(None) == [(None, 1)]


def test_version_no_longer_retained_is_replaced():
    history = History(num_retained=2)
    for _ in range(4):
        history.publish(1.0)
    assert history.steps(history.versions[1]) == [(None, 4)]


def test_only_the_newest_copy_takes_memory():
    history, copies = History(), []
    for _ in range(4):
        history.publish(1.0)
        copies.append(weakref.ref(history.copy))
    assert [x() is not None for x in copies] == [False, False, False, True]
