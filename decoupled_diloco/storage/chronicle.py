"""A run's chronicle: all that a report needs from the hub, over all terms and in bounded space.

Journals stay on the machines that wrote them. The chronicle is stored and replicated with the
curves instead, so every synchronizer and every store has it.
"""

from dataclasses import dataclass, field
from typing import Any, Literal, Self

import msgspec

from decoupled_diloco.storage.records import corrupt
from decoupled_diloco.storage.store_format import STORE_FORMAT, seal, unseal
from decoupled_diloco.telemetry.blocks import RoundBlock
from decoupled_diloco.telemetry.records import Mark
from decoupled_diloco.telemetry.stepping import Interval
from decoupled_diloco.telemetry.summary import read_counter
from decoupled_diloco.telemetry.waits import WaitTime
from decoupled_diloco.values.curves import Curve


@dataclass(slots=True, kw_only=True)
class Activity:
    """What the leaders have seen of one learner.

    Attributes:
        state: ``idle`` once it has left, or while a new process has not stepped.
        global_step: the run's global step at its last report.
        local_step: the local step in its last report; None for a new process.
        step_s: the duration of a step in that report.
        num_tokens: the tokens of its steps.
        stepping: as in `Summary`.
        bridged_s: likewise.
    """

    state: Literal["training", "silent", "crashed", "idle"] = "idle"
    global_step: int = 0
    local_step: int | None = None
    step_s: float = 0.0
    num_tokens: int = 0
    stepping: list[Interval] = field(default_factory=list)
    bridged_s: float = 0.0


@dataclass(slots=True, kw_only=True)
class Chronicle:
    """The content of ``chronicle.json``. A reader ignores keys that a later release has added.

    Attributes:
        began: the unix time of its first entry.
        first_step: the global step then; 0 unless the run is older than its chronicle.
        outcome: ``complete`` or ``drained`` if the newest term has ended so.
        is_open: whether the newest term has recorded no end of any kind.
        settings: the run's settings.
        marks: the newest mark by kind and subject. Its ``count`` includes those that it replaced.
        rounds: one block per term.
        held: by term, the highest global step that a learner held when it joined a later one.
        waits: see `Summary`.
        timeline: a sample of the rounds, whose values are unix times.
        learners: by id.
    """

    began: float = 0.0
    first_step: int = 0
    outcome: str = "unknown"
    is_open: bool = False
    settings: dict[str, Any] = field(default_factory=dict)
    marks: dict[str, dict[str, Mark]] = field(default_factory=dict)
    rounds: list[RoundBlock] = field(default_factory=list)
    held: dict[int, int] = field(default_factory=dict)
    waits: dict[str, WaitTime] = field(default_factory=dict)
    timeline: Curve = ()
    learners: dict[str, Activity] = field(default_factory=dict)

    def encode(self) -> bytes:
        """Returns the bytes of the file."""
        return seal({"format": STORE_FORMAT, **msgspec.to_builtins(self, str_keys=True)})

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Validates the bytes of the file.

        Raises:
            DilocoError: STORE_CORRUPT, STORE_TOO_NEW.
        """
        try:
            return msgspec.convert(unseal(data), cls, str_keys=True, dec_hook=read_counter)
        except msgspec.ValidationError as error:
            raise corrupt(f"its chronicle is malformed ({error})") from error
