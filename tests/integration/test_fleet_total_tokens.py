"""Real fleets train their total_tokens, with a schedule that ends there."""

import sys
from contextlib import closing

import pytest

from learner_client.train.settings import TrainSettings
from tests.support.fleet.harness import Fleet
from tests.support.fleet.island_script import ISLAND
from tests.support.fleet.replaying import assert_replays, said

ON_EVERY_RANK = """
assert (island.progress, scheduler.last_epoch) == (1, 1000)
assert island.settings.recipe == "fast"
"""


@pytest.mark.release
def test_the_shipped_trainer_decays_to_the_last_token_and_replays(tmp_path):
    flags = "--learners 2 --total-tokens 16k --preset micro --pace 0.05"
    with closing(Fleet(tmp_path, *flags.split(), "--slow-learner=1:0.5", "--tape=full")) as fleet:
        assert fleet.wait() == 0, fleet.text()
        assert fleet.files.model.is_dir()
        rounds = fleet.rounds()
        assert rounds[0]["run_tokens"] < 16_000 <= rounds[-1]["run_tokens"]
        # Work that has missed a round weighs less than its tokens.
        assert max(sum(x["weights"]) / x["tokens"] for x in rounds) == 1
        assert fleet.steps(0)[-1]["learning_rate"] < TrainSettings().learning_rate / 5
        fleet.start("--resume")
        assert fleet.wait() == 0
        assert "a higher --total-tokens continues it" in fleet.text()
        assert_replays(fleet)
        said(fleet, "replay", "--decisions")


@pytest.mark.release
def test_all_ranks_of_an_island_follow_the_tokens_through_shards_and_a_failover(tmp_path):
    scheduler = "scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 1000)"
    script = ISLAND.replace("with Island", f"{scheduler}\nwith Island")
    script = script.replace("tokens_per_step=8", "tokens_per_step=8, scheduler=scheduler")
    script = script.replace(
        "dist.destroy", f"    island.adopt_published(){ON_EVERY_RANK}dist.destroy"
    )
    (tmp_path / "train.py").write_text(script)
    flags = "--learners 1 --total-tokens 4k --recipe fast --sync-interval 6 --pace 0.05"
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    settings = f"[fleet]\nshards = 2\ncommand = {[*torchrun, str(tmp_path / 'train.py')]}"
    with closing(Fleet(tmp_path, *flags.split(), settings=settings, standby=True)) as fleet:
        fleet.wait_for_rounds(8)
        fleet.wait_until(fleet.in_sync, "a standby in sync")
        fleet.kill(fleet.wait_until(fleet.leader, "a leader"))
        assert fleet.wait() == 0, fleet.text()
        last = fleet.rounds()[-1]
        assert last["term"] > 1
        assert 4000 <= last["run_tokens"] <= sum(x["num_tokens"] for x in fleet.steps(0))
