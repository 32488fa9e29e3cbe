"""A resumed run changes only the settings that are given again."""

import tomllib

import pytest

from decoupled_diloco.errors import Reason, UsageError
from diloco_fleet.local.settings import resolve, resolve_resumed

FIRST = {"learning_rate": 3e-4, "sync_interval": 30, "total_global_steps": 5000, "shards": 2}


def flat(resolved):
    sections = tomllib.loads(resolved.to_toml())
    return {f"{name}.{key}": x for name, values in sections.items() for key, x in values.items()}


@pytest.fixture
def changes(tmp_path):
    """Begins a run, resumes it with a file, flags and variables, and returns what has changed."""

    def changes(text, flags=(), environ=(), **first):
        stored, file = tmp_path / "config.toml", tmp_path / "change.toml"
        before = resolve(FIRST | first, {}, None, default_run_id="a")
        stored.write_text(before.to_toml())
        file.write_text(text)
        old, new = flat(before), flat(resolve_resumed(dict(flags), dict(environ), file, stored))
        return {name: new.get(name) for name in old | new if old.get(name) != new.get(name)}

    return changes


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", {}),
        ("trainer.weight_decay = 0.05", {"trainer.weight_decay": 0.05}),
        ("run.sync_interval = 24", {"run.sync_interval": 24}),
        ("fleet.shards = 3", {"fleet.shards": 3}),
        (
            "run.total_global_steps = 9000",
            {"run.total_global_steps": 9000, "trainer.total_global_steps": 9000},
        ),
        (
            "run.total_global_steps = 9000\ntrainer.total_global_steps = 5000",
            {"run.total_global_steps": 9000},
        ),
    ],
)
def test_a_file_changes_only_what_it_names(changes, text, expected):
    assert changes(text) == expected


def test_flags_and_variables_override_both_files(changes):
    text = "[run]\nquorum = 2\nsync_interval = 48"
    changed = changes(text, {"quorum": 3}, {"DILOCO_SYNC_INTERVAL": "96"})
    assert changed == {"run.quorum": 3, "run.sync_interval": 96}


def test_a_run_with_fixed_shards_keeps_them(changes):
    assert changes("run.quorum = 2", data_mode="shards") == {"run.quorum": 2}


def test_leases_allow_another_number_of_learners(changes):
    changed = changes("", {"num_learners": 6})
    assert changed == {"run.num_learners": 6, "trainer.num_shards": 6}


@pytest.mark.parametrize(
    ("text", "remedy"),
    [("run.num_learners = 6", "fixed data shards"), ("run.run_id = 'b'", "leave the id out")],
)
def test_a_setting_that_defines_the_run_cannot_change(changes, text, remedy):
    with pytest.raises(UsageError, match=remedy) as refusal:
        changes(text, data_mode="shards")
    assert refusal.value.reason is Reason.CONFIG_CONFLICT
