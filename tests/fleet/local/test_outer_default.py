"""IsoLoCo is the default of the shipped trainer's new classic runs, and changes no other run."""

import pytest

from diloco_fleet.local.settings import resolve, resolve_resumed

ISOLOCO, NESTEROV = ("isoloco", 0.7), ("nesterov", 0.4)
CLASSIC = {"recipe": "classic"}


def outer_of(resolved):
    return resolved.run.value.outer_optimizer, resolved.run.value.outer_learning_rate


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({}, ISOLOCO),
        ({"outer_optimizer": "nesterov"}, NESTEROV),
        ({"outer_learning_rate": 0.5}, ("nesterov", 0.5)),
        ({"outer_momentum": 0.5}, NESTEROV),
        ({"command": ("python", "train.py")}, NESTEROV),
        ({"preset": "vit-micro"}, NESTEROV),
        ({"inner_optimizer": "muon"}, NESTEROV),
        ({"init_from": "folder"}, NESTEROV),
    ],
)
def test_new_run_takes_isoloco_only_to_pre_train_on_text_with_adamw(flags, expected):
    resolved = resolve(flags | CLASSIC, {}, None, default_run_id="a", prefers_isoloco=True)
    assert outer_of(resolved) == expected
    assert any("isoloco" in line for line in resolved.describe()) == (expected == ISOLOCO)


@pytest.mark.parametrize("expected", [ISOLOCO, NESTEROV])
def test_resumed_run_keeps_its_optimizer_also_with_the_users_file(tmp_path, expected):
    own, stored = tmp_path / "own.toml", tmp_path / "config.toml"
    own.write_text("[run]\nquorum = 2\n")
    first = resolve(CLASSIC, {}, own, default_run_id="a", prefers_isoloco=expected == ISOLOCO)
    stored.write_text(first.to_toml())
    assert [outer_of(resolve_resumed({}, {}, x, stored)) for x in (None, own)] == [expected] * 2
