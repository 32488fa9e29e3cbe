"""The setting ``automatic`` selects behaviors by name, and the manual lists exactly those."""

import re
from pathlib import Path

import pytest
from torch import nn

from decoupled_diloco.errors import Reason, UsageError
from learner_client.config.automatic import BEHAVIORS, CHECKS, GUESSES, SERVICES, describe, select
from learner_client.options import LearnerOptions
from learner_client.services.fingerprints import SameBatches
from learner_client.services.termination import Termination
from tests.support.learner.bare_script import bare_script

ROOT = Path(__file__).parents[3]
NAMES = (*SERVICES, *GUESSES)
UNCHECKED = "-stale_weights,-undone_updates,-equal_replicas"


@pytest.mark.parametrize(
    ("variables", "arguments", "expected"),
    [
        ({}, {}, "all"),
        ({"DILOCO_AUTOMATIC": ""}, {}, "all"),
        ({"DILOCO_AUTOMATIC": "None, +same-batches"}, {}, "none,+same_batches"),
        ({"DILOCO_AUTOMATIC": "-double_skip"}, {}, "all"),
        ({"DILOCO_AUTOMATIC": "none"}, {"automatic": "declared"}, "all"),
        ({"DILOCO_AUTOMATIC": "none"}, {"automatic": ["+watchdog"]}, "none,+watchdog"),
        ({}, {"automatic": ()}, "none"),
        ({"DILOCO_CHECK_BATCHES": "false"}, {"automatic": "all"}, "all,-same_batches"),
        ({}, {"check_updates": False}, f"all,{UNCHECKED}"),
        ({"DILOCO_AUTOMATIC": UNCHECKED}, {"check_updates": "strict"}, "all"),
        ({}, {"exit_on_sigterm": False}, "all"),
        ({}, {"automatic": "none,+script_ending", "exit_on_sigterm": True}, "none,+signals"),
    ],
)
def test_arguments_apply_after_the_variables(variables, arguments, expected):
    behaviors = LearnerOptions(_environ=variables, **arguments).behaviors
    assert (describe(behaviors), select(expected)) == (expected, behaviors)


@pytest.mark.parametrize(
    ("value", "remedy"),
    [
        ("declard", "did you mean declared"),
        ("declared,signals", "write +signals to add that behavior, or -signals to remove it"),
        ("-stale_weight", "or -stale_weights to remove it"),
        ("declared+same_batches", "separate the entries with commas"),
        ("off", "did you mean none"),
        (False, "did you mean none"),
        (3, "give all or none"),
    ],
)
def test_an_unknown_entry_is_refused_with_its_remedy(value, remedy):
    with pytest.raises(UsageError, match=f"^CONFIG_INVALID.*{re.escape(remedy)}"):
        LearnerOptions(_environ={}, automatic=value)


def test_other_ranks_raise_each_reason_once():
    root, other = bare_script(), bare_script()
    other.session = None
    for _ in range(2):
        other.warn(Reason.SAME_BATCHES, "it acted")
    root.relay(other.take_unsent())
    [(reason, message)] = (call.args for call in root.session.warn.call_args_list)
    assert (reason, message) == (Reason.SAME_BATCHES, "it acted")
    assert other.take_unsent() == []


@pytest.mark.parametrize(
    ("path", "use"),
    [
        ("torch.nn.Module._wrapped_call_impl", lambda script: SameBatches(script).on_join()),
        ("torch.nn.Module._call_impl", lambda script: enter(script.watchdog.watching())),
        (
            "torch.utils.data._utils.signal_handling._set_worker_signal_handlers",
            lambda script: enter(Termination().handling(script.warn)),
        ),
    ],
)
def test_a_missing_private_name_disables_one_feature_with_a_warning(monkeypatch, path, use):
    script = bare_script(nn.Linear(1, 1))
    monkeypatch.setattr("learner_client.services.termination._count._set_handlers", None)
    monkeypatch.delattr(path)
    use(script)
    [(reason, message)] = (call.args for call in script.session.warn.call_args_list)
    assert (reason, path in message) == (Reason.FEATURE_DISABLED, True)


def test_the_manual_lists_every_name():
    page = (ROOT / "docs/automatic.md").read_text()
    assert tuple(re.findall(r"(?m)^### `(\w+)`$", page)) == BEHAVIORS
    assert [name for name in NAMES if f"`{name}`" not in page] == []


@pytest.mark.parametrize("level", ["all", "declared", "none"])
def test_every_level_protects_the_model_and_accepts_every_name(level):
    assert select(level) >= set(CHECKS)
    assert select([level, *(f"+{name}" for name in NAMES)]) == select("all")
    assert select([level, *(f"-{name}" for name in NAMES)]) == set()


def enter(context):
    with context:
        pass
