"""Adapts to each link: chooses ``auto`` codecs and chunk sizes, and skips needless zstd."""

import time
import timeit
from collections.abc import Iterable
from functools import cache
from typing import Final

import numpy as np

from decoupled_diloco.codecs import (
    AUTO,
    AUTO_CODECS,
    CHUNK_BYTES,
    MAX_CHUNK_BYTES,
    codec_in_force,
    get_codec,
    zstd,
)
from synchronizer_server.core.codec_choice import CodecChoice, CodecCost
from synchronizer_server.core.state import CoreState

_UNMEASURED_CODEC: Final = "int4+zstd"
"""The choice of ``auto`` until a push has shown a link's speed."""

_PROBE_ELEMENTS: Final = 1 << 17
_CHUNK_S: Final = 0.1
"""The longest time that a large chunk may take. Only whole chunks count as progress."""


@cache
def measure_cost(name: str) -> CodecCost:
    """Measures a codec's size and CPU time per element. Takes a few milliseconds, once."""
    codec = get_codec(name)
    probe = np.random.default_rng(0).standard_normal(_PROBE_ELEMENTS, dtype=np.float32)
    timer = timeit.Timer(
        lambda: codec.decode(codec.encode(probe), len(probe)), timer=time.thread_time
    )
    return CodecCost(
        codec=name,
        num_bytes=len(codec.encode(probe)) / len(probe),
        cpu_s=min(timer.repeat(repeat=3, number=1)) / len(probe),
    )


class AutoCodecs:
    """Chooses codecs during one term. An empty name means the codec in the settings.

    Args:
        state: state of the core; only read.
    """

    def __init__(self, state: CoreState) -> None:
        self._state = state
        is_used = AUTO in (state.settings.codec_up, state.settings.codec_down)
        self._choice = CodecChoice([measure_cost(x) for x in AUTO_CODECS] if is_used else [])

    def observe(self, learner_id: str, num_bytes: int, seconds: float) -> None:
        """See `CodecChoice.observe`."""
        self._choice.observe(learner_id, num_bytes, seconds)

    def up(self, learner_id: str, num_elements: int) -> str:
        """Returns the codec for a push, chosen for that learner's link."""
        return self._choose(self._state.settings.codec_up, [learner_id], num_elements)

    def down(self, num_elements: int) -> str:
        """Returns the codec for an update. All learners share it, so the slowest link decides."""
        learner_ids = (x.learner_id for x in self._state.roster.taking_part())
        return self._choose(self._state.settings.codec_down, learner_ids, num_elements)

    def compresses(self, chosen: str) -> bool:
        """Whether zstd would shorten the transfer of an update to the slowest learner."""
        codec = get_codec(codec_in_force(self._state.settings.codec_down, chosen))
        learner_ids = (x.learner_id for x in self._state.roster.taking_part())
        return codec.is_packed and zstd.saves_time(codec.format, self._choice.byte_s(learner_ids))

    def skips_zstd(self, learner_id: str, chosen: str) -> bool:
        """Whether a learner's pushes have shown that zstd would only delay them.

        The learner cannot tell, because its wait for an answer includes the leader's work.
        """
        codec = get_codec(codec_in_force(self._state.settings.codec_up, chosen))
        is_fast = self.chunk_bytes(learner_id) == MAX_CHUNK_BYTES
        return is_fast and not zstd.saves_time(codec.format, self._choice.byte_s([learner_id]))

    def chunk_bytes(self, learner_id: str) -> int:
        """Returns the largest chunk that a learner's link carries quickly."""
        is_fast = self._choice.has_carried(learner_id, MAX_CHUNK_BYTES, _CHUNK_S)
        return MAX_CHUNK_BYTES if is_fast else CHUNK_BYTES

    def _choose(self, setting: str, learner_ids: Iterable[str], num_elements: int) -> str:
        if setting != AUTO:
            return ""
        if (byte_s := self._choice.byte_s(learner_ids)) is None:
            return _UNMEASURED_CODEC
        return self._choice.choose(byte_s, num_elements, self._state.pace.opening_interval_s())
