"""Learners get every setting of the run, or can tell which they did not get."""

import copy
import dataclasses
import json

import pytest

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.errors import UsageError
from decoupled_diloco.rpc.settings_proto import settings_from_proto, settings_to_proto
from decoupled_diloco.settings import LENGTHS, RunSettings

TEXTS = {"outer_optimizer": "isoloco", "codec_up": "int8", "codec_down": "int4"}


def another_value(setting):
    if setting.kind is bool:
        return not setting.default
    if setting.kind is str:
        choices = (x for x in setting.choices if x != setting.default)
        return next(choices, TEXTS.get(setting.name, "other"))
    return setting.default + 1 if setting.kind is int else setting.default / 2


@pytest.mark.parametrize("length", LENGTHS)
def test_every_declared_setting_arrives(length):
    values = {x.name: another_value(x) for x in settings_of(RunSettings)}
    values |= {name: 0 for name in LENGTHS if name != length}
    run = RunSettings(**values)
    served = settings_from_proto(settings_to_proto(run))
    assert dataclasses.asdict(served) == values
    assert {run, served, copy.deepcopy(served)} == {run}


def test_a_learner_needs_neither_the_optimizer_nor_the_names_of_a_newer_leader():
    message = settings_to_proto(RunSettings())
    message.others_json = json.dumps({"outer_optimizer": "absent", "merge": "new", "future": 1})
    served = settings_from_proto(message).resolved()
    assert (served.outer_optimizer, served.merge) == ("absent", "new")


@pytest.mark.parametrize("text", ["{", "3", '{"total_tokens": "many"}', '{"grace": []}'])
def test_malformed_settings_are_refused(text):
    message = settings_to_proto(RunSettings())
    message.others_json = text
    with pytest.raises(UsageError, match="the leader's settings"):
        settings_from_proto(message)
