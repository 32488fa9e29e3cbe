"""The fields in which releases before 0.5.0 send and read some of a run's settings.

Since then, all other settings travel in ``others_json``.
"""

from __future__ import annotations

import functools
import logging
from typing import Any, Final

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.layout import AUTO, Strategy
from decoupled_diloco.served_settings import ServedSettings
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import types_pb2

logger = logging.getLogger(__name__)

_FIELDS: Final = {
    "run_id": "run_id",
    "num_fragments": "num_fragments",
    "sync_interval": "sync_interval",
    "overlap": "overlap",
    "quorum": "quorum",
    "num_learners": "num_learners",
    "strategy": "strategy",
    "codec_up": "codec_up",
    "codec_down": "codec_down",
    "error_feedback": "error_feedback",
    "error_feedback_decay": "error_feedback_decay",
    "total_global_steps": "total_global_steps",
    "heartbeat_timeout_s": "heartbeat_timeout_seconds",
    "heartbeat_interval_s": "heartbeat_interval_seconds",
    "push_timeout_s": "push_timeout_seconds",
    "trainer_json": "trainer_json",
    "lease_timeout_s": "lease_timeout_seconds",
    "data_mode": "data",
    "data_length": "data_length",
    "data_lease_length": "data_lease_length",
}
"""The settings that releases before 0.5.0 read, with their fields. A new setting needs none."""

WITHOUT_FIELD: Final = tuple(x for x in settings_of(RunSettings) if x.name not in _FIELDS)

_UNSENT: Final = frozenset(
    x.name for x in WITHOUT_FIELD if x.since in ("0.1.0", "0.2.0", "0.3.0", "0.4.0")
)
"""The settings that such a leader has but does not send. Newer settings keep their defaults."""


class PartlyServedSettings(ServedSettings):
    """The settings of a leader before release 0.5.0.

    Released scripts format and copy the `unknown` ones, so reading one can only warn.
    """

    __slots__ = ()

    @property
    def unknown(self) -> frozenset[str]:
        """See `RunSettings`."""
        return _UNSENT

    def resolved(self, strategy: str = Strategy.BALANCED) -> RunSettings:
        """See `RunSettings`. It does not warn."""
        if self.strategy != AUTO:
            return self
        values = {x.name: object.__getattribute__(self, x.name) for x in settings_of(RunSettings)}
        values["strategy"] = str(strategy)
        return PartlyServedSettings(**values)

    def __getattribute__(self, name: str) -> Any:  # noqa: ANN401 - any attribute
        if name in _UNSENT:
            _warn_once(self.run_id)
        return super().__getattribute__(name)


@functools.cache
def _warn_once(run_id: str) -> None:
    logger.warning(
        "the leader of run %s is older than release 0.5.0 and does not send these settings, so "
        "they show their defaults instead of the run's values: %s; upgrade the synchronizers",
        run_id,
        ", ".join(sorted(_UNSENT)),
    )


def write_fields(settings: RunSettings) -> types_pb2.RunSettings:
    """Returns a message with the settings that have a field.

    A learner that does not know the strategy ``auto`` reads its default. One that does not know the
    decay of error feedback does without feedback.
    """
    fields = {field: getattr(settings, name) for name, field in _FIELDS.items()}
    message = types_pb2.RunSettings(**fields)
    message.strategy = settings.resolved().strategy
    message.strategy_is_auto = settings.strategy == AUTO
    if settings.error_feedback_decay < 1:
        message.error_feedback = False
    else:
        message.ClearField("error_feedback_decay")
    return message


def read_fields(message: types_pb2.RunSettings) -> dict[str, Any]:
    """Undoes `write_fields`, and adds a ``push_floor_s`` with which the values are valid."""
    values = {name: getattr(message, field) for name, field in _FIELDS.items()}
    if message.strategy_is_auto:
        values["strategy"] = AUTO
    if message.HasField("error_feedback_decay"):
        values["error_feedback"] = True
    else:
        del values["error_feedback_decay"]
    values["push_floor_s"] = min(message.push_timeout_seconds, 1.0)
    return values
