"""Leads a generated fleet through its steps, rounds and events, one at a time."""

import contextlib
import dataclasses
import functools
import shutil
from collections import deque

from benchmarks.harness.polling import WaitError, wait_for
from tests.support.learner.generated.hub import warnings_in
from tests.support.learner.generated.pretraining.recipes import Site
from tests.support.learner.generated.pretraining.script import NUM_MARKS, OwnLoop
from tests.support.learner.generated.sites import PATIENCE_S, Job, JobError

_ROUNDS_AWAY = 2
_DISCARDED_ROUNDS = 6
_LATEST_RESTORE = 0.85


def trace_in(folder, recipe, hub):
    """Returns a fleet's steps, each rank's final model, the run's warnings, and any error."""
    settings = {"num_learners": len(recipe.sites), "total_tokens": recipe.total_tokens}
    if recipe.data_mode == "shards":
        settings["data_mode"] = "shards"
    error = ""
    with (
        hub.serving(folder, settings) as address,
        contextlib.closing(Conductor(recipe, folder, hub, address)) as conductor,
    ):
        try:
            conductor.run()
        except JobError as failure:
            error = str(failure)
    found = {"steps": conductor.steps, "models": conductor.models, "error": error}
    return found | {"warnings": warnings_in(folder)}


def _find_script(recipe):
    if not recipe.needs_extras:
        return OwnLoop
    from tests.support.learner.generated.pretraining.trainers import TrainerScript

    return TrainerScript


class Conductor:
    """Runs one recipe.

    Attributes:
        steps: the fields of `verdicts.Step`, for each step of each rank. The index is its mark.
        models: the weights with which the ranks have ended.
    """

    def __init__(self, recipe, folder, hub, address):
        self.steps = []
        self.models = []
        self._recipe = recipe
        self._folder = folder
        self._hub = hub
        self._address = address
        self._jobs = {}
        self._version = hub.get_version()
        self._merged_term = 0
        self._num_tokens = 0
        self._num_before_round = 0
        """The steps before the last round."""
        self._published = deque([0.0], maxlen=2)
        """The progress at the last two rounds. A waiting step has its rate from the older one."""

    def run(self):
        self._start(*self._recipe.sites)
        for event in self._recipe.events:
            while self._jobs and self._progress < event.progress:
                self._train_round()
            self._cause(event.kind)
        while self._jobs:
            self._train_round()

    def close(self):
        for job in self._jobs.values():
            job.kill()

    @property
    def _progress(self):
        return self._num_tokens / self._recipe.total_tokens

    # -- training ----------------------------------------------------------------------------------

    def _train_round(self):
        for job in list(self._jobs.values()):
            for _ in range(job.site.round_steps):
                self._step(job)
        self._merge()

    def _merge(self):
        self._hub.await_reports(self._list_local_steps())
        term, global_step = self._version
        if self._hub.settle(0, global_step + 1) > global_step:
            # A term's first round opens by itself, and may have ended after the first step.
            is_first = term != self._merged_term
            self._published.append(self._published[-1] if is_first else self._progress)
            self._merged_term = term
        self._version = self._hub.get_version()
        self._num_before_round = len(self.steps)

    def _list_local_steps(self):
        return {name: x.requests[0]["local_step"] for name, x in self._jobs.items() if x.requests}

    def _step(self, job, *, is_terminated=False):
        if not job.requests:
            return
        first_mark = len(self.steps)
        if first_mark + len(job.requests) > NUM_MARKS:
            raise JobError("the training does not end")
        known = {"site": job.site.name, "true_progress": self._progress}
        known["published_progress"] = min(self._published)
        self.steps += [request | known for request in job.requests]
        self._num_tokens += sum(len(x["samples"]) for x in job.requests)
        job.step(first_mark, self._version, is_terminated=is_terminated)
        if not job.requests:
            self.models += job.results
            self._jobs.pop(job.site.name).kill()

    def _start(self, *sites):
        for site in sites:
            checkpoints = self._folder / f"checkpoints-{site.name}"
            if self._recipe.loses_checkpoints:
                shutil.rmtree(checkpoints, ignore_errors=True)
            variables = {
                "DILOCO_ADDRESS": self._address,
                "DILOCO_LEARNER_ID": site.name,
                "DILOCO_CHECKPOINTS": str(checkpoints),
                "DILOCO_SNAPSHOTS": str(self._folder / "store/snapshots"),
            }
            script = functools.partial(_find_script(self._recipe), self._recipe, site)
            self._jobs[site.name] = Job(script, site, self._folder, variables)
        for site in sites:
            self._await_join(self._jobs[site.name])

    def _await_join(self, job):
        def has_joined():
            if self._hub.awaits_donor():  # A peer copies its state at the end of a step.
                self._train_round()
            return job.has_news(0.1)

        with contextlib.suppress(WaitError):  # `receive` names the site that hangs.
            wait_for(has_joined, timeout_s=PATIENCE_S)
        job.receive()

    # -- events ------------------------------------------------------------------------------------

    def _cause(self, kind):
        if "restore" in kind:
            self._roll_back(is_live=kind == "live restore", skips=kind == "restore and skip")
            return
        if kind == "site joins":
            self._start(Site("c"))
            return
        if kind == "data grows":
            stopped = list(self._jobs.values())
            for job in stopped:
                self._terminate(job)
            self._recipe = dataclasses.replace(self._recipe, has_grown=True)
            self._start(*(job.site for job in stopped))
            return
        job = self._jobs[max(self._jobs)]
        self._step(job)  # The event meets work that no round has merged.
        self._hub.await_reports(self._list_local_steps())
        if kind == "hub restart":
            self._hub.restart()
            self._hub.await_claims(list(self._jobs))
            self._version = self._hub.get_version()
            return
        if kind == "SIGKILL":
            self._jobs.pop(job.site.name).kill()
        else:
            self._terminate(job)
        for _ in range(_ROUNDS_AWAY if self._jobs else 0):
            self._train_round()
        if kind != "site leaves":
            self._start(job.site._replace(num_ranks=1) if kind == "island shrinks" else job.site)

    def _terminate(self, job):
        self._step(job, is_terminated=True)
        while job.requests:
            self._step(job)
        self._version = self._hub.get_version()  # A draining learner gets a last sync.

    def _roll_back(self, *, is_live, skips):
        """Takes a snapshot, trains on, and restores it."""
        self._hub.begin_snapshot()
        self._train_round()
        cut = len(self.steps)
        num_tokens = self._num_tokens
        for job in list(self._jobs.values()):
            self._step(job)  # A learner's checkpoint holds the step after the snapshot's round.
        first = len(self.steps)
        if not self._hub.await_snapshot():
            raise JobError("the snapshot does not complete")
        for _ in range(_DISCARDED_ROUNDS):
            if self._progress < _LATEST_RESTORE:
                self._train_round()
        stopped = [] if is_live else list(self._jobs.values())
        for job in stopped:
            self._terminate(job)
        for mark, step in enumerate(self.steps[cut:], cut):
            step["is_discarded"] = mark >= first
            step["may_be_skipped"] = skips
            step["is_skipped"] = skips and first <= mark < self._num_before_round
        self._hub.restore("discarded" if skips else None)
        self._version = self._hub.get_version()
        for job in list(self._jobs.values()):
            self._step(job)  # It had this step's samples and rate before the restore.
        self._num_tokens = num_tokens
        self._published.append(self._progress)
        self._start(*(job.site for job in stopped))
        if stopped and not skips:
            self._merge()  # The steps in their checkpoints fill the term's first round.
