"""The pytest plugin that decides how many examples a property test gets, and which."""

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support.tiers import selected_tier

_NUM_EXAMPLES = 100

# Shared and slow machines: a deadline per example would assert wall time.
settings.register_profile(
    "explore",
    max_examples=_NUM_EXAMPLES,
    derandomize=False,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
# The same code meets the same examples; `--hypothesis-profile explore` draws new ones.
settings.register_profile("project", settings.get_profile("explore"), derandomize=True)
settings.register_profile("fast", settings.get_profile("project"), max_examples=_NUM_EXAMPLES // 4)


def examples(number: int) -> settings:
    """Gives a property test this many examples, and a quarter of them in the fast tier."""
    return settings(max_examples=max(1, number * settings.default.max_examples // _NUM_EXAMPLES))


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--hypothesis-profile", None):
        return
    tier = selected_tier(config)
    settings.load_profile("fast" if tier == "fast" else "project")
    if tier != "release":
        # Hypothesis has no setting for this. It parses every module of ours for constants to try,
        # which takes seconds, and makes a test's examples depend on which files are collected.
        providers.is_local_module_file = lambda _: False
