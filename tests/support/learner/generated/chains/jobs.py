"""One process of a generated script: its log, its pace and its interruption."""

import json
import os
import signal
import traceback
import types

from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from benchmarks.harness.polling import wait_for
from learner_client import Learner
from learner_client.integrations.loading import FleetBatchSampler, ShardedStream
from tests.support.learner.generated.chains import own_loop, plain
from tests.support.learner.generated.chains.recipes import NUM_STEPS, ROUND_STEPS
from tests.support.learner.generated.rounds import SYNC_STEPS
from tests.support.learner.ordinary_scripts import seed_all

_REAL = types.SimpleNamespace(
    Learner=Learner, FleetBatchSampler=FleetBatchSampler, ShardedStream=ShardedStream
)
_MAX_STEPS = 3 * NUM_STEPS


def read_log(folder):
    path = folder / "log.jsonl"
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


class Job:
    """What a script is given. It adds to the log of the earlier jobs.

    Args:
        recipe: the script.
        folder: holds the log and the script's files.
        hub: the `Hub` that serves the run, or None for the oracle, which has no learner.
        interruption: the one that this job meets if it gets so far, or None.
    """

    def __init__(self, recipe, folder, hub, *, interruption):
        self.recipe = recipe
        self.folder = folder
        self.is_plain = hub is None
        self.declares = recipe.declares and not self.is_plain
        self.library = plain.Library(self) if self.is_plain else _REAL
        self._hub, self._interruption = hub, interruption
        steps = [event["samples"] for event in read_log(folder) if "samples" in event]
        self.num_steps = len(steps)
        self.samples = [number for step in steps for number in step]
        self._pending = []

    def run(self):
        seed_all(1)
        hooks = [
            register_optimizer_step_pre_hook(self._hook_last),
            register_optimizer_step_post_hook(self._on_step),
        ]
        try:
            if self.recipe.trainer == "own loop":
                own_loop.main(self)
            else:
                from tests.support.learner.generated.chains import trainers

                trainers.main(self)
        except Exception as error:
            traceback.print_exc()
            self._log(error=f"{type(error).__name__}: {error}")
        for hook in hooks:
            hook.remove()

    def watch(self, get_learner):
        """Takes a function that returns the script's learner, once for each learner."""
        self._get_learner, self._committed = get_learner, None

    def on_batch(self, samples):
        if not (self._pending or self.is_plain):
            self._before_step(self._get_learner())
        self._pending += samples

    def on_saved(self, name):
        self._log(saved=name, step=self.num_steps)

    def on_more_to_do(self, has_more):
        """Asks for a further job, as the script of a chain does."""
        if has_more:
            self._log(resubmit=True, step=self.num_steps)

    def _before_step(self, learner):
        # Real steps are long enough for a round, so the fleet gets the time that it needs.
        is_hit = self._interruption is not None and self.num_steps >= self._interruption.step
        if self._committed is None:
            self._committed = self._hub.settle(0, 0)
            self._num_missed = self._committed - learner.status.num_updates
        elif (is_due := self._is_round_due()) or is_hit:
            self._committed = self._hub.settle(learner.local_step, self._committed + is_due)
            wait_for(lambda: self._has_heard_of_round(learner), "an update", poll_s=0.002)
        if not is_hit:
            return
        name, self._interruption = self._interruption.signal, None
        self._log(signal=name, step=self.num_steps)
        os.kill(os.getpid(), signal.Signals[name])
        if self.recipe.trainer != "lightning":  # Its own handler has run by now.
            wait_for(lambda: learner.status.detail == "SIGTERM", "the drain", poll_s=0.001)

    def _has_heard_of_round(self, learner):
        """A round of the last sync may be put off, and then has no update yet."""
        is_put_off = learner._root.exchange._scheduled_step >= self._committed
        return is_put_off or learner.status.num_updates >= self._committed - self._num_missed

    def _is_round_due(self):
        if self.recipe.length == "rounds":  # The oracle's length counts on this many rounds.
            return self._committed < self.num_steps // ROUND_STEPS
        # The rounds of a last sync merge only the steps before it, so they replace no later round.
        before, (_, self._committed) = self._committed, self._hub.get_version()
        has_synced = self._committed - before >= SYNC_STEPS // ROUND_STEPS
        is_behind = self._committed < self.num_steps // ROUND_STEPS
        return not has_synced and (is_behind or not self.num_steps % ROUND_STEPS)

    def _hook_last(self, optimizer, *_):
        """A step has the rate that all other hooks before it have left."""
        self._rate_hook = optimizer.register_step_pre_hook(self._read_rate)

    def _read_rate(self, optimizer, *_):
        self._rate = float(optimizer.param_groups[0]["lr"])

    def _on_step(self, *_):
        self._rate_hook.remove()
        self._log(samples=self._pending, rate=self._rate)
        self.samples += self._pending
        self.num_steps, self._pending = self.num_steps + 1, []
        if self.num_steps > _MAX_STEPS:
            raise RuntimeError("the training does not end")

    def _log(self, **event):
        with (self.folder / "log.jsonl").open("a") as log:
            print(json.dumps(event), file=log)
