"""Converts run settings to and from the message that the synchronizer serves."""

import json
from dataclasses import astuple
from typing import Any, Final

from decoupled_diloco.codecs import check_codecs
from decoupled_diloco.config.fields import parse_value, settings_of
from decoupled_diloco.errors import invalid
from decoupled_diloco.layout import AUTO
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import types_pb2

_FIELDS: Final = {
    "data_mode" if field == "data" else field.replace("_seconds", "_s"): field
    for field in types_pb2.RunSettings.DESCRIPTOR.fields_by_name
    if field not in ("strategy_is_auto", "others_json")
}
"""The settings that have a field of their own. All others travel in ``others_json``."""

_WITHOUT_FIELD: Final = tuple(
    setting for setting in settings_of(RunSettings) if setting.name not in _FIELDS
)


class ServedSettings(RunSettings):
    """Settings that a leader has checked. They equal `RunSettings` with the same values."""

    __slots__ = ()

    def __post_init__(self) -> None:
        """Checks nothing, because the outer optimizer need not be installed here."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RunSettings) and astuple(self) == astuple(other)

    __hash__ = RunSettings.__hash__


def settings_to_proto(settings: RunSettings) -> types_pb2.RunSettings:
    """Returns the message with every setting.

    A client that reads only the fields gets a concrete strategy, and does without error feedback
    unless it knows the decay.
    """
    fields = {field: getattr(settings, name) for name, field in _FIELDS.items()}
    others = {setting.name: getattr(settings, setting.name) for setting in _WITHOUT_FIELD}
    message = types_pb2.RunSettings(**fields, others_json=json.dumps(others))
    message.strategy = settings.resolved().strategy
    message.strategy_is_auto = settings.strategy == AUTO
    if settings.error_feedback_decay < 1:
        message.error_feedback = False
    else:
        message.ClearField("error_feedback_decay")
    return message


def settings_from_proto(message: types_pb2.RunSettings) -> RunSettings:
    """Reads served settings. It never loads the package of an outer optimizer.

    Raises:
        UsageError: if the message holds invalid settings.
    """
    values = {name: getattr(message, field) for name, field in _FIELDS.items()}
    if message.strategy_is_auto:
        values["strategy"] = AUTO
    if message.HasField("error_feedback_decay"):
        values["error_feedback"] = True
    else:
        del values["error_feedback_decay"]
    # Only the fields are checked. They need a floor that does not exceed their push timeout.
    check_codecs(RunSettings(**values, push_floor_s=min(message.push_timeout_seconds, 1.0)))
    return ServedSettings(**values | _read_others(message.others_json))


def _read_others(text: str) -> dict[str, Any]:
    """Checks only the types, because a newer leader may know further names and values."""
    where = "the leader's settings"
    try:
        sent = dict(json.loads(text or "{}"))
    except (ValueError, TypeError, RecursionError) as error:
        raise invalid(f"{where} are no JSON object; check the synchronizer's version") from error
    return {x.name: parse_value(x, sent[x.name], where) for x in _WITHOUT_FIELD if x.name in sent}
