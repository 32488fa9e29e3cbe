"""The proof by simulated fleets: it goes on where it stopped, and only with the same code."""

from collections.abc import Callable, Container
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from tests.simulation import simulation_campaign as simulation
from tests.simulation.harness.run import run_seed

pytestmark = pytest.mark.release


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "simulation.json"
    monkeypatch.setattr(simulation, "STATE", path)
    return path


def prove(*arguments: str) -> tuple[int, list[str]]:
    result = CliRunner().invoke(simulation.main, arguments)
    return result.exit_code, result.stdout.splitlines()


def test_it_goes_on_where_it_stopped_and_says_the_same(
    state: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = prove("--seeds", "6", "--first", "40")
    assert whole[0] == 0
    assert whole[1][-1] == "no invariant was broken"
    state.unlink()
    prove("--seeds", "4", "--first", "40")

    monkeypatch.setattr(simulation, "run_seed", failing_in(range(40, 44)))
    rest = prove("--seeds", "6", "--first", "40", "--processes", "1")
    told = [[x for x in lines if " s of one core" not in x and " to go" not in x]
            for lines in (whole[1], rest[1])]  # fmt: skip
    assert told[0] == told[1]
    assert any(line.startswith("6 fleets") for line in rest[1])


def test_sharded_fleets_have_shard_faults_and_their_own_progress(state: Path) -> None:
    _, plain = prove("--seeds", "2", "--first", "0")
    kept = state.read_text()
    code, sharded = prove("--seeds", "2", "--first", "0", "--shards")
    assert (code, sharded[-1]) == (0, "no invariant was broken")
    assert any("_shard_at_" in line for line in sharded)
    assert not any("_shard_at_" in line for line in plain)
    assert state.read_text() == kept
    assert "_shard_at_" in state.with_name("simulation-shards.json").read_text()


def test_other_code_starts_anew(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    prove("--seeds", "2", "--first", "40")
    kept = state.read_text()
    monkeypatch.setattr(simulation, "code_digest", lambda: "another")
    assert simulation.Sums.from_json(kept, "another") == simulation.Sums()
    prove("--seeds", "2", "--first", "40")
    assert '"code": "another"' in state.read_text()


def test_a_failing_seed_is_reported_and_never_counts_as_passed(
    state: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    arguments = "--seeds", "3", "--first", "40", "--processes", "1", "--recipe", "fast"
    monkeypatch.setattr(simulation, "run_seed", failing_in({41}))
    for _ in range(2):
        code, lines = prove(*arguments)
        assert code == 1
        assert "AssertionError: seed 41 is broken" in lines
        assert "no invariant was broken" not in lines
        assert "  with recipe fast: 2" in lines
    monkeypatch.setattr(simulation, "run_seed", failing_in({40, 42}))
    code, lines = prove(*arguments)
    assert code == 0, "the seeds that have passed do not run again"
    assert "  with recipe fast: 3" in lines
    assert not state.exists(), "a recipe has its own progress"


def failing_in(seeds: Container[int]) -> Callable[..., object]:
    def run(seed: int, **options: Any) -> object:
        if seed in seeds:
            raise AssertionError(f"seed {seed} is broken")
        return run_seed(seed, **options)

    return run
