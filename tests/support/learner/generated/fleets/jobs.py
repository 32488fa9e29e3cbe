"""The processes of one site, from a start to its end. They take each step when they are told to."""

from __future__ import annotations

import contextlib
import os
import signal
import traceback
import uuid

import torch.distributed as dist

from benchmarks.harness.polling import wait_for
from tests.support.learner.generated.fleets.script import OwnLoop
from tests.support.learner.generated.hub import FORK

PATIENCE_S = 60.0


class JobError(Exception):
    """A script has raised an error, has died or hangs."""


class Job:
    """Forks the ranks of a site.

    Attributes:
        requests: by rank, the step that waits for its mark. It is empty before the join and after
            the end.
        weights: by rank, the final model, once the run is complete.
    """

    def __init__(self, recipe, site, folder, variables):
        self.site = site
        self.requests = []
        self.weights = []
        self._pipes = []
        self._processes = []
        store = folder / f"ranks-{uuid.uuid4()}"
        for rank in range(site.num_ranks):
            ours, theirs = FORK.Pipe()
            arguments = recipe, site, store, variables
            process = FORK.Process(target=_Rank(rank, theirs).run, args=arguments)
            process.start()
            theirs.close()
            self._pipes.append(ours)
            self._processes.append(process)

    def has_news(self, timeout_s):
        return self._pipes[0].poll(timeout_s)

    def receive(self):
        """Waits until all ranks have their next step's samples, or have left the run."""
        messages = [self._receive_from(pipe) for pipe in self._pipes]
        self.requests = [x for x in messages if "samples" in x]
        self.weights = [x["weights"] for x in messages if x.get("weights")]

    def _receive_from(self, pipe):
        if not pipe.poll(PATIENCE_S):
            raise JobError(f"site {self.site.name} hangs")
        try:
            message = pipe.recv()
        except EOFError:
            raise JobError(f"site {self.site.name} has died") from None
        if "error" in message:
            raise JobError(f"site {self.site.name}: {message['error']}")
        return message

    def step(self, first_mark, version, *, is_terminated=False):
        """Takes the waiting step, once the update of this term and global step has arrived."""
        for rank, pipe in enumerate(self._pipes):
            pipe.send((first_mark + rank, version, is_terminated))
        self.receive()

    def kill(self):
        """Kills the ranks together with their loaders' workers."""
        for process in self._processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.kill()
        for process, pipe in zip(self._processes, self._pipes, strict=True):
            process.join()
            pipe.close()


class _Rank:
    def __init__(self, rank, pipe):
        self._rank = rank
        self._pipe = pipe

    def run(self, recipe, site, store, variables):
        os.setsid()
        os.environ.update(variables, GLOO_SOCKET_IFNAME="lo")
        try:
            if site.num_ranks > 1:
                size = site.num_ranks
                dist.init_process_group("gloo", store.as_uri(), rank=self._rank, world_size=size)
            kind = OwnLoop
            if recipe.needs_extras:
                from tests.support.learner.generated.fleets import trainers

                kind = trainers.TrainerScript
            self._pipe.send({"weights": kind(recipe, site, self._get_mark).run()})
        except Exception as error:
            traceback.print_exc()
            self._pipe.send({"error": f"{type(error).__name__}: {error}"})

    def _get_mark(self, learner, samples, rate):
        place = {"progress": learner.progress, "local_step": learner.local_step}
        self._pipe.send({"samples": samples, "rate": rate, **place})
        if not self._pipe.poll(2 * PATIENCE_S):  # Forks hold the other end, so it never closes.
            raise JobError("the conductor is gone")
        mark, version, is_terminated = self._pipe.recv()
        if self._rank == 0:
            wait_for(lambda: _has_update(learner, *version), "an update", poll_s=0.002)
        if is_terminated:
            os.kill(os.getpid(), signal.SIGTERM)
        return mark


def _has_update(learner, term, global_step):
    """A real step is long enough for an update. No public property shows a waiting one."""
    session = learner._root
    exchange = session.exchange
    newest = max(x.global_step for x in exchange._newest_versions.values())
    is_current = session.status.term == term and exchange.is_caught_up and newest >= global_step
    return is_current or session.view.finished or session.view.draining
