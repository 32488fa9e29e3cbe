"""Leads a fleet of ordinary scripts through its steps, rounds and events, one at a time.

The sites step in turn, and a round follows each turn. Unlike a pre-training script, a site may have
no step to offer: it waits for samples, for its last sync or for the others. The turns then go on
without it, and the run counts as hanging once no site has stepped or ended for `_PATIENCE_S`.
"""

import contextlib
import functools
import time

from torch import nn

from benchmarks.harness.polling import WaitError, wait_for
from learner_client import load_published
from tests.support.learner.generated.hub import warnings_in
from tests.support.learner.generated.ordinary.script import RATES, Model, OwnLoop, read_model
from tests.support.learner.generated.pretraining.recipes import Site
from tests.support.learner.generated.pretraining.script import NUM_MARKS
from tests.support.learner.generated.rounds import ROUND_STEPS
from tests.support.learner.generated.sites import Job, JobError

_ROUNDS_AWAY = 2
_PATIENCE_S = 20.0
_RETURN_S = 10.0
_JOIN_S = 2.0
"""The others wait this long for the first step of a site that is not computing."""


def trace_in(folder, recipe, hub):
    """Returns a fleet's steps, faults and endings, the run's model and warnings, and any error."""
    settings = {"startup_wait_s": 60.0, **recipe.run_settings}
    error = ""
    with (
        hub.serving(folder, settings, holds_grace=True) as address,
        contextlib.closing(Conductor(recipe, folder, hub, address)) as conductor,
    ):
        try:
            conductor.run()
        except JobError as failure:
            error = str(failure)
    for path in folder.glob(f"home-*/{RATES}"):
        for mark, rate in map(str.split, path.read_text().splitlines()):
            conductor.steps[int(mark)]["rate"] = float(rate)
    if error or recipe.launch == "alone":
        published = None
    else:
        # A trainer's module holds the model as its attribute.
        model = nn.ModuleDict({"model": Model(recipe)}) if recipe.needs_extras else Model(recipe)
        load_published(model, folder / "store")
        published = read_model(model)
    found = {"steps": conductor.steps, "faults": conductor.faults, "endings": conductor.endings}
    return found | {"published": published, "warnings": warnings_in(folder), "error": error}


def _find_script(recipe):
    if not recipe.needs_extras:
        return OwnLoop
    from tests.support.learner.generated.ordinary.trainers import TrainerScript

    return TrainerScript


class Conductor:
    """Runs one recipe.

    Attributes:
        steps: the fields of `verdicts.Step`, for each step of each rank. The index is its mark.
        faults: the kind of each fault, the sites that it struck, and the next mark at that time.
        endings: `Script.run`'s result and the site, for each rank whose script has reached its end.
    """

    def __init__(self, recipe, folder, hub, address):
        self.steps = []
        self.faults = []
        self.endings = []
        self._recipe = recipe
        self._folder = folder
        self._hub = hub
        self._address = address
        self._jobs = {}
        self._num_processes = 0
        self._version = hub.get_version()
        self._num_samples = 0
        self._num_rounds = 0
        self._advanced_at = time.monotonic()

    def run(self):
        self._start(*self._recipe.sites)
        for event in self._recipe.events:
            while self._jobs and self._progress < event.progress:
                self._train_round()
            if self._jobs:
                self._cause(event.kind)
        while self._jobs:
            self._train_round()

    def close(self):
        for job in self._jobs.values():
            job.kill()

    @property
    def _progress(self):
        return self._num_samples / self._recipe.total_samples

    # -- training ----------------------------------------------------------------------------------

    def _train_round(self):
        num_steps = len(self.steps)
        for turn in range(ROUND_STEPS):
            self._await_returns()
            for job in list(self._jobs.values()):
                if turn < job.site.round_steps:
                    self._step(job)
        if self._recipe.launch != "alone":
            self._merge()
        if len(self.steps) > num_steps:
            self._num_rounds += 1
            return
        if time.monotonic() > self._advanced_at + _PATIENCE_S:
            raise JobError(f"the fleet hangs, with the sites {', '.join(self._jobs)}")
        for job in self._jobs.values():
            job.has_news(0.01)

    def _await_returns(self):
        """Lets the sites that leave a meeting load a batch, so that no round leaves them out."""

        def is_settled(job):
            return job.requests or job.has_news(0.002) or self._hub.is_waiting(job.site.name)

        with contextlib.suppress(WaitError):
            wait_for(
                lambda: all(map(is_settled, self._jobs.values())), timeout_s=_RETURN_S, poll_s=0
            )

    def _merge(self):
        stepping = {name: job.requests for name, job in self._jobs.items() if job.requests}
        self._hub.await_reports({name: own[0]["local_step"] for name, own in stepping.items()})
        self._version = self._hub.merge_after(self._version[1])

    def _step(self, job, *, is_terminated=False):
        if not job.requests and job.has_news(0):
            self._receive(job)
        if not job.requests:
            return
        first_mark = len(self.steps)
        if first_mark + len(job.requests) > NUM_MARKS:
            raise JobError("the training does not end")
        known = {
            "site": job.site.name,
            "process": job.site.seed,
            "round": self._num_rounds,
            "global_step": self._version[1],
        }
        self._num_samples += sum(len(x.pop("samples")) * (not x["is_void"]) for x in job.requests)
        self.steps += [own | known | {"rank": rank} for rank, own in enumerate(job.requests)]
        self._advanced_at = time.monotonic()
        version = None if self._recipe.launch == "alone" else self._version
        job.begin_step(first_mark, version, is_terminated=is_terminated)
        if job.await_news_while_busy():
            self._receive(job)

    def _receive(self, job):
        job.receive()
        if not job.requests:
            self.endings += [result | {"site": job.site.name} for result in job.results]
            self._jobs.pop(job.site.name).kill()
            self._advanced_at = time.monotonic()

    def _start(self, *sites):
        for site in sites:
            self._num_processes += 1
            own = site._replace(seed=self._num_processes)
            script = functools.partial(_find_script(self._recipe), self._recipe, own)
            self._jobs[site.name] = Job(script, own, self._folder, self._list_variables(site))
        for job in [self._jobs[site.name] for site in sites]:
            self._await_join(job)
        self._advanced_at = time.monotonic()

    def _list_variables(self, site):
        (home := self._folder / f"home-{site.name}").mkdir(exist_ok=True)
        variables = {"HOME": str(home)}
        if self._recipe.launch != "alone":
            variables |= {"DILOCO_ADDRESS": self._address, "DILOCO_LEARNER_ID": site.name}
        if self._recipe.launch == "launcher":
            variables["DILOCO_CHECKPOINTS"] = str(home / "checkpoints")
        return variables

    def _await_join(self, job):
        def has_joined():
            if self._hub.awaits_donor():  # A peer copies its state at the end of a step.
                self._train_round()
            is_stepping = job.requests or job is not self._jobs.get(job.site.name)
            return is_stepping or job.await_news_while_busy()

        with contextlib.suppress(WaitError):  # It may have nothing left to train.
            wait_for(has_joined, timeout_s=_JOIN_S, poll_s=0.005)

    # -- events ------------------------------------------------------------------------------------

    def _cause(self, kind):
        if kind == "site joins":
            self._start(Site("bc"[len(self._recipe.sites) - 1]))
            return
        for job in list(self._jobs.values()):
            self._step(job)  # The event meets work that no round has merged.
        is_general = kind in ("hub restart", "all are killed")
        struck = list(self._jobs.values()) if is_general else [*self._jobs.values()][-1:]
        if not (struck and (struck[0].requests or is_general or "SIGKILL" in kind)):
            return
        names = [job.site.name for job in struck]
        self.faults.append({"kind": kind, "sites": names, "mark": len(self.steps)})
        if kind == "hub restart":
            self._hub.restart()
            self._hub.await_claims(names)
            for fault in self.faults:
                if fault["kind"] == "site is lost" and fault["sites"][0] not in names:
                    self._hub.time_out(*fault["sites"])  # A new leader waits for it again.
            self._version = self._hub.get_version()
            return
        for job in struck:
            self._end(job, is_killed=kind not in ("SIGTERM", "site leaves"))
        for _ in range(_ROUNDS_AWAY if self._jobs else 0):
            self._train_round()
        if kind == "site is lost":
            self._hub.time_out(*names)
        elif kind != "site leaves":
            self._start(*(job.site for job in struck))

    def _end(self, job, *, is_killed):
        if is_killed:
            self._jobs.pop(job.site.name).kill()
            return
        self._step(job, is_terminated=True)
        while job.site.name in self._jobs:
            if job.requests:
                self._step(job)
            else:
                self._train_round()
