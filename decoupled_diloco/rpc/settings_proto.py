"""Converts run settings to and from the message that the synchronizer serves."""

from __future__ import annotations

import json
from typing import Any

from decoupled_diloco.codecs import check_codecs
from decoupled_diloco.compat.settings import (
    WITHOUT_FIELD,
    PartlyServedSettings,
    read_fields,
    write_fields,
)
from decoupled_diloco.config.fields import parse_value
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.served_settings import ServedSettings
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import types_pb2


def settings_to_proto(settings: RunSettings) -> types_pb2.RunSettings:
    """Returns the message with every setting that is known."""
    message = write_fields(settings)
    if not settings.unknown:
        message.others_json = json.dumps({x.name: getattr(settings, x.name) for x in WITHOUT_FIELD})
    return message


def settings_from_proto(message: types_pb2.RunSettings) -> RunSettings:
    """Reads served settings. It never loads the package of an outer optimizer.

    Raises:
        UsageError: if the message holds invalid settings.
    """
    values = read_fields(message)
    check_codecs(RunSettings(**values))
    if not message.others_json:
        return PartlyServedSettings(**values)
    return ServedSettings(**values | _read_others(message.others_json))


def _read_others(text: str) -> dict[str, Any]:
    """Checks only the types, because a newer leader may know further names and values."""
    where = "the leader's settings"
    try:
        sent = dict(json.loads(text))
    except (ValueError, TypeError, RecursionError) as error:
        raise UsageError(
            Reason.CONFIG_INVALID, f"{where} are no JSON object; check the synchronizer's version"
        ) from error
    return {x.name: parse_value(x, sent[x.name], where) for x in WITHOUT_FIELD if x.name in sent}
