"""A real fleet with a link between any two of its processes, each of which a test can cut.

The processes are those that ``diloco run`` would start, with the addresses of links in place of one
another's; the supervisor runs in a thread of the test.
"""

import threading
from collections.abc import Callable, Mapping
from pathlib import Path

from benchmarks.harness.process import environment
from diloco_fleet.chaos.network.proxy import ProxiedLink, Proxies, Way
from diloco_fleet.chaos.process.wiring import Wiring
from diloco_fleet.local.plan import Plan, make_plan
from diloco_fleet.local.prepare import with_corpus, write_run
from diloco_fleet.local.process import RestartPolicy
from diloco_fleet.local.settings import resolve
from diloco_fleet.local.standby import write_standby
from diloco_fleet.local.supervisor import Bounds, FleetJournal, RunOutcome, Supervisor
from diloco_fleet.run_files import FLEET, RunFiles
from tests.support.fleet.fault_script import FaultScript
from tests.support.fleet.view import PATIENCE_S, FleetView

Disturb = Callable[[ProxiedLink], None]


class WiredFleet(FleetView):
    """A fleet in whose links a test may stand. Use `close` at the end.

    Args:
        folder: takes the run directory.
        settings: settings by name, as flags of ``diloco run``.
        config: TOML file of settings, as text.
        faults: script of faults for its processes.
    """

    def __init__(
        self,
        folder: Path,
        settings: Mapping[str, object],
        config: str,
        faults: FaultScript | None = None,
    ) -> None:
        files = RunFiles((folder / "run").resolve())
        files.root.mkdir()
        (folder / "fleet.toml").write_text(config)
        resolved = resolve(settings, {}, folder / "fleet.toml", default_run_id=folder.name)
        super().__init__(files, standby=resolved.fleet.value.standby)
        environ = environment(faults.environment() if faults else {})
        resolved = with_corpus(files, resolved)
        plan = make_plan(resolved, files, environ)
        write_run(files, resolved)
        if plan.redis is not None:
            write_standby(files, plan.redis)
        self._proxies = Proxies()
        self._proxies.__enter__()
        self.wiring = Wiring(self._proxies, plan)
        self.said: list[str] = []
        self._journal = FleetJournal(files.metrics_of(FLEET), self.said.append)
        self._outcome: RunOutcome | None = None
        self._supervisor = self._make_supervisor(plan)
        processes = {process.name: process for process in self._supervisor.processes}
        self.wiring.reserve_peer_links(lambda name: processes[name].pid)
        self._thread = threading.Thread(target=self._run, name="supervisor", daemon=True)
        self._thread.start()
        self.wait_until(files.fleet.exists, "the processes to be started")

    def _make_supervisor(self, plan: Plan) -> Supervisor:
        return Supervisor(
            plan.with_clients(self.wiring.wired),
            policy=RestartPolicy(max_restarts=1_000_000, max_wait_s=0.5),
            bounds=Bounds(),
            journal=self._journal,
            is_complete=lambda: False,
            leader=self.leader,
        )

    def _run(self) -> None:
        self._outcome = self._supervisor.run(lambda: None)

    def ended(self) -> str:
        """A message with the supervisor's output if it has exited."""
        return "" if self._thread.is_alive() else f"{self._outcome}: {self.said}"

    # -- disturbing -------------------------------------------------------------------------------

    def _between(self, one: str, other: str) -> list[tuple[ProxiedLink, bool]]:
        links, pairs = self.wiring.links, (((one, other), True), ((other, one), False))
        found = [(links[pair], connects) for pair, connects in pairs if pair in links]
        assert found, f"{one} and {other} never connect"
        return found

    def _peers_of(self, process: str) -> set[str]:
        return {x for pair in self.wiring.links if process in pair for x in pair} - {process}

    def cut(self, one: str, other: str, how: Disturb = ProxiedLink.silence) -> None:
        """Cuts two processes off from one another."""
        for link, _ in self._between(one, other):
            how(link)

    def mute(self, one: str, other: str) -> None:
        """Blocks traffic from the first process to the other one, but not the reverse."""
        for link, connects in self._between(one, other):
            link.silence(Way.UP if connects else Way.DOWN)

    def isolate(self, process: str, *, but: set[str] | None = None) -> None:
        """Partitions a process from all others, or from all but some."""
        for other in self._peers_of(process) - (but or set()):
            self.cut(process, other)

    def delay(self, one: str, other: str, seconds: float) -> None:
        """Delays everything between two processes."""
        for link, _ in self._between(one, other):
            link.delay(seconds)

    def heal(self, one: str, other: str) -> None:
        """Ends every disturbance between two processes."""
        for link, _ in self._between(one, other):
            link.heal()

    def reunite(self, process: str) -> None:
        """Ends every disturbance between a process and all others."""
        for other in self._peers_of(process):
            self.heal(process, other)

    def drain(self) -> RunOutcome:
        """Ends the fleet in order; returns how that went."""
        self._supervisor.request_stop()
        self._thread.join(PATIENCE_S)
        assert self._outcome is not None, f"it did not drain: {self.said}"
        return self._outcome

    def close(self) -> None:
        """Ends whatever is still there."""
        while self._thread.is_alive():
            self._supervisor.request_stop()
            self._thread.join(0.2)
        self._journal.close()
        self._proxies.__exit__(None, None, None)
