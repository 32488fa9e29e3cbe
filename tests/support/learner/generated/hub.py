"""A process that serves one run after another."""

import asyncio
import contextlib
import gc
import json
import logging
import multiprocessing

from benchmarks.harness.polling import until
from diloco_fleet.local.plan import free_ports
from synchronizer_server.core.events import LearnerRested, SnapshotWanted, Tick
from synchronizer_server.core.pacing import Pace
from synchronizer_server.core.recovery import Phase
from synchronizer_server.core.rounds import RoundState
from synchronizer_server.node.restore import restore_store
from synchronizer_server.server import Server
from synchronizer_server.settings import ServerSettings
from tests.support.learner.generated.rounds import ROUND_STEPS, SYNC_STEPS
from tests.support.run_settings import run_settings

FORK = multiprocessing.get_context("fork")
_ROUND_PATIENCE_S = 5.0
_PATIENCE_S = 60.0
_NEVER_S = 3600.0
_GRACE_S = Pace.grace_s
_LATE_REPORT_S = 0.02
_RUN = {
    "num_learners": 1,
    "num_fragments": SYNC_STEPS // ROUND_STEPS,
    "overlap": 1,
    "heartbeat_interval_s": 10.0,
    "sync_interval": SYNC_STEPS,
    "startup_wait_s": 0.0,
    "heartbeat_timeout_s": 120.0,
    "push_floor_s": 60.0,
}


class Hub:
    """The handle of that process. Forks may use it in turn, because it opens no gRPC channel."""

    def __init__(self):
        self._pipe, theirs = FORK.Pipe()
        self._process = FORK.Process(target=self._serve, args=(theirs,), daemon=True)
        self._process.start()
        theirs.close()

    def _serve(self, pipe):
        self._pipe.close()
        # Rounds follow the clock, which would make a seed unrepeatable. `settle` opens them.
        Pace.next_opening = lambda _self, _previous, now: now + _NEVER_S
        asyncio.run(_Runs().answer(pipe))

    def close(self):
        self._process.kill()  # The synchronizer may have left its handler of SIGTERM.
        self._process.join()

    def _call(self, *request):
        self._pipe.send(request)
        return self._pipe.recv()

    @contextlib.contextmanager
    def serving(self, folder, settings, *, holds_grace=False):
        """Serves the run that is stored in a folder, and yields its address.

        With ``holds_grace``, a round waits for absent learners until `merge_after` is called.
        """
        address = self._call("start", folder, settings, holds_grace)
        try:
            yield address
        finally:
            self._call("stop")

    def restart(self):
        """Stops the synchronizer, and starts it on the same store and address."""
        self._call("restart")

    def settle(self, local_step, global_step):
        """Waits for the report of a step and for a round. Returns the global step reached."""
        return self._call("settle", local_step, global_step)

    def merge_after(self, global_step):
        """Merges the next round, unless no learner can serve it yet. Returns `get_version`."""
        return self._call("merge_after", global_step)

    def time_out(self, learner_id):
        """Lets the heartbeat timeout of a dead learner pass."""
        self._call("time_out", learner_id)

    def await_reports(self, local_steps):
        """Waits until the learners have reported these steps, by their ids."""
        self._call("await_reports", local_steps)

    def await_claims(self, learner_ids):
        """Waits until these learners have rejoined a restarted synchronizer with their leases."""
        self._call("await_claims", learner_ids)

    def get_version(self):
        """Returns the term and the last committed round."""
        return self._call("get_version")

    def awaits_donor(self):
        """Whether a starting learner waits for a peer to copy its state."""
        return self._call("awaits_donor")

    def is_waiting(self, learner_id):
        """Whether a learner cannot go on before the others do."""
        return self._call("is_waiting", learner_id)

    def begin_snapshot(self):
        """Asks for a snapshot of the next round."""
        self._call("begin_snapshot")

    def await_snapshot(self):
        """Returns whether that snapshot has completed in time."""
        return self._call("await_snapshot")

    def restore(self, skip_data):
        """Restarts the synchronizer from its latest snapshot."""
        self._call("restore", skip_data)


def warnings_in(folder):
    """Returns the journal's warnings, once the run has stopped."""
    events = map(json.loads, (folder / "journal.jsonl").read_text().splitlines())
    return [event for event in events if event["kind"] == "warning"]


class _Runs:
    async def answer(self, pipe):
        is_readable = asyncio.Event()
        asyncio.get_running_loop().add_reader(pipe.fileno(), is_readable.set)
        with contextlib.suppress(EOFError):
            while await is_readable.wait():
                is_readable.clear()
                if pipe.poll():
                    name, *arguments = pipe.recv()
                    pipe.send(await getattr(self, name)(*arguments))

    async def start(self, folder, settings, holds_grace):
        Pace.grace_s = (lambda _self: _NEVER_S) if holds_grace else _GRACE_S
        self._holds_grace = holds_grace
        self._run = run_settings(**_RUN | settings)
        self._settings = ServerSettings(
            address=f"127.0.0.1:{free_ports(0)[0]}",
            store=folder / "store",
            journal=folder / "journal.jsonl",
            durability="async",
            drain_s=0.01,
            tape="off",
        )
        await self._serve()
        return self._settings.address

    async def _serve(self):
        server = self._server = Server(self._run, self._settings)
        self._serving = asyncio.ensure_future(server.serve())
        await until(lambda: self._serving.done() or (server.node and server.node.assembled))
        if self._serving.done():
            self._serving.result()
        self._engine, self._has_changed = server.node.assembled.engine, asyncio.Event()
        handle = self._engine.core.handle

        def handle_and_notify(*arguments):
            self._has_changed.set()
            # No step comes to ask for the rounds of a last sync.
            if (
                isinstance(arguments[0], LearnerRested)
                and arguments[0].owed
                and not self._holds_grace
            ):
                self._engine.core.state.opens_at = 0.0
            return handle(*arguments)

        self._engine.core.handle = handle_and_notify

    async def stop(self):
        self._server._stopping.set()
        await self._serving
        gc.collect()

    async def restart(self):
        await self.stop()
        await self._serve()

    async def restore(self, skip_data):
        await self.stop()
        restore_store(self._settings.store, self._run.run_id, None, "latest", skip_data)
        await self._serve()

    async def await_claims(self, learner_ids):
        state = self._engine.core.state

        def have_rejoined():
            return {x.learner_id for x in state.roster if x.live} >= set(learner_ids)

        await until(have_rejoined, timeout_s=_PATIENCE_S)
        # Without Redis, it would wait for unknown learners as long as our heartbeat timeout.
        state.claims_until = 0.0
        self._engine.handle(Tick())

    async def get_version(self):
        state = self._engine.core.state
        return state.term, state.committed

    async def awaits_donor(self):
        recoveries = self._engine.core._recoveries._recoveries.values()
        return any(x.phase is Phase.ASKED and not x.is_copying for x in recoveries)

    async def is_waiting(self, learner_id):
        state, meetings = self._engine.core.state, self._engine.meetings
        learner = state.roster.find(learner_id)
        if learner is None or not state.settings.epochs or await self.awaits_donor():
            return True
        meeting = meetings._place_of(learner).meeting
        return not meetings._is_over(meeting, learner) if meeting else learner.rest is not None

    async def begin_snapshot(self):
        self._earlier_snapshot = self._engine.snapshots.complete
        self._engine.handle(SnapshotWanted())

    async def await_snapshot(self):
        def is_complete():
            return self._engine.snapshots.complete != self._earlier_snapshot

        with contextlib.suppress(TimeoutError):
            await until(is_complete, timeout_s=_PATIENCE_S)
        return is_complete()

    async def await_reports(self, local_steps):
        await self._wait(
            lambda: all(self._has_reported(*x) for x in local_steps.items()),
            f"the reports of {local_steps}",
        )

    async def settle(self, local_step, global_step):
        state = self._engine.core.state

        def reached():
            return max(state.committed, state.length.paced_step)

        if max(state.last_opened, reached()) < global_step:
            state.opens_at = 0.0
            self._engine.handle(Tick())
        await self._wait(
            lambda: self._has_reported("a", local_step) and reached() >= global_step,
            f"round {global_step} after step {local_step}",
        )
        return reached()

    async def merge_after(self, global_step):
        state = self._engine.core.state
        if state.last_opened <= global_step:
            state.opens_at = 0.0
            self._engine.handle(Tick())

        def list_rounds(*states):
            return [round_ for round_ in state.rounds if round_.state in states]

        while list_rounds(*set(RoundState) - {RoundState.COLLECTING, RoundState.SUSPENDED}):
            with contextlib.suppress(TimeoutError):
                self._has_changed.clear()
                await asyncio.wait_for(self._has_changed.wait(), _LATE_REPORT_S)
                continue
            for round_ in list_rounds(RoundState.GRACE):
                round_.grace_s = 0.0
            self._engine.handle(Tick())
        return await self.get_version()

    async def time_out(self, learner_id):
        self._engine.core.state.roster.find(learner_id).last_seen_at -= _NEVER_S
        self._engine.core.data._reconnects_until = 0.0  # It lasts as long, from the first join.
        self._engine.handle(Tick())

    def _has_reported(self, learner_id, local_step):
        learner = self._engine.core.state.roster.find(learner_id)
        return getattr(learner, "local_step", 0) >= local_step

    async def _wait(self, holds, what):
        # A learner may withhold a push, and the verdict is about its script and not about that.
        try:
            async with asyncio.timeout(_ROUND_PATIENCE_S):
                while not (self._engine.core.state.complete or holds()):
                    self._has_changed.clear()
                    await self._has_changed.wait()
        except TimeoutError:
            logging.warning("gave up waiting for %s", what)
