"""A setting's checks, first release and chart value follow from its one declaration."""

import dataclasses
import math

import pytest

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.errors import Reason, UsageError
from diloco_fleet.local.settings import FleetSettings
from learner_client.config.settings import LearnerSettings
from scripts.write_docs import SECTIONS
from scripts.write_manifests import chart_files


@pytest.mark.parametrize("section", SECTIONS)
def test_every_default_is_within_its_limits_and_other_values_are_refused(section):
    for setting in (x for x in settings_of(SECTIONS[section]) if x.limits):
        least, most = setting.bounds
        if setting.choices:
            assert setting.default in ("", *setting.choices)
            wrong = ["unknown"]
        else:
            assert setting.default is None or least <= setting.default <= most
            wrong = [setting.kind(x) for x in (least - 1, most + 1) if math.isfinite(x)]
            wrong += [math.nan] * (setting.kind is float)
        for value in wrong:
            with pytest.raises(UsageError, match=f"{setting.name} is ") as refusal:
                SECTIONS[section](**{setting.name: value})
            assert refusal.value.reason is Reason.CONFIG_INVALID


def test_the_fleet_and_a_learner_accept_the_same_values():
    of_learner = {x.name: x for x in settings_of(LearnerSettings)}
    # The fleet's command is a list of words, and a learner's is one line.
    for setting in (
        x for x in settings_of(FleetSettings) if x.name in of_learner.keys() - {"command"}
    ):
        same = of_learner[setting.name]
        own = {"default": same.default, "optional": same.optional, "help": same.help}
        assert dataclasses.replace(setting, **own) == same


def test_the_charts_checks_are_current():
    for path, content in chart_files().items():
        assert path.read_text(encoding="utf-8") == content, f"{path}: run `make manifests`"
