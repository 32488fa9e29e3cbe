"""The processes of one site, from a start to its end. They take each step when they are told to."""

import contextlib
import faulthandler
import os
import signal
import traceback
import uuid

import psutil
import torch.distributed as dist

from benchmarks.harness.polling import wait_for
from tests.support.learner.generated.hub import FORK

PATIENCE_S = 60.0
_QUIET_POLLS = 3
_POLL_S = 0.01


class JobError(Exception):
    """A script has raised an error, has died or hangs."""


class Job:
    """Forks the ranks of a site.

    Args:
        script: takes a rank's ``get_mark``, and returns an object with the method ``run``.
        site: the one that runs it.
        folder: for the ranks' rendezvous.
        variables: the ranks' further environment.

    Attributes:
        requests: by rank, the step that waits for its mark. It is empty before the join and after
            the end.
        results: by rank, what the script has returned, unless it was stopped.
    """

    def __init__(self, script, site, folder, variables):
        self.site = site
        self.requests = []
        self.results = []
        self._pipes = []
        self._processes = []
        store = folder / f"ranks-{uuid.uuid4()}"
        for rank in range(site.num_ranks):
            ours, theirs = FORK.Pipe()
            arguments = script, site, store, variables
            process = FORK.Process(target=_Rank(rank, theirs).run, args=arguments)
            process.start()
            theirs.close()
            self._pipes.append(ours)
            self._processes.append(process)

    def has_news(self, timeout_s):
        return self._pipes[0].poll(timeout_s)

    def await_news_while_busy(self):
        """Returns whether it has news. Otherwise its threads sleep, however busy the machine."""
        num_quiet = 0
        while num_quiet < _QUIET_POLLS:
            if self.has_news(_POLL_S):
                return True
            num_quiet = 0 if self._is_busy() else num_quiet + 1
        return False

    def _is_busy(self):
        with contextlib.suppress(psutil.NoSuchProcess):
            ranks = [psutil.Process(process.pid) for process in self._processes]
            processes = [*ranks, *(worker for rank in ranks for worker in rank.children())]
            threads = (psutil.Process(thread.id) for own in processes for thread in own.threads())
            return any(thread.status() == psutil.STATUS_RUNNING for thread in threads)
        return True  # A thread or a worker has just ended.

    def receive(self):
        """Waits until all ranks have their next step's samples, or have left the run."""
        messages = [self._receive_from(pipe) for pipe in self._pipes]
        self.requests = [x for x in messages if "samples" in x]
        self.results = [x["result"] for x in messages if x.get("result")]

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
        self.begin_step(first_mark, version, is_terminated=is_terminated)
        self.receive()

    def begin_step(self, first_mark, version, *, is_terminated=False):
        """Lets the waiting step go on, once any update of this term and global step has arrived."""
        self.requests = []
        for rank, pipe in enumerate(self._pipes):
            pipe.send((first_mark + rank, version, is_terminated))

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

    def run(self, script, site, store, variables):
        os.setsid()
        faulthandler.register(signal.SIGUSR1)  # It shows where a site hangs.
        os.environ.update(variables, GLOO_SOCKET_IFNAME="lo")
        try:
            if site.num_ranks > 1:
                size = site.num_ranks
                dist.init_process_group("gloo", store.as_uri(), rank=self._rank, world_size=size)
            self._pipe.send({"result": script(self._get_mark).run()})
        except SystemExit:
            self._pipe.send({})
        except Exception as error:
            traceback.print_exc()
            self._pipe.send({"error": f"{type(error).__name__}: {error}"})

    def _get_mark(self, learner, samples, rate, **facts):
        self._pipe.send(
            {"samples": samples, "rate": rate, "local_step": learner.local_step} | facts
        )
        if not self._pipe.poll(2 * PATIENCE_S):  # Forks hold the other end, so it never closes.
            raise JobError("the conductor is gone")
        mark, version, is_terminated = self._pipe.recv()
        if self._rank == 0 and version:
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
