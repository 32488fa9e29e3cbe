"""The real supervisor, with shell scripts in place of a fleet's processes."""

import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path

from diloco_fleet.local.plan import Plan
from diloco_fleet.local.process import ProcessSpec, Restart, RestartPolicy
from diloco_fleet.local.standby import RedisPlan
from diloco_fleet.local.supervisor import Bounds, FleetJournal, RunOutcome, Supervisor
from diloco_fleet.run_files import RunFiles, is_synchronizer, read_fleet, shard_name

SERVES = 'trap "echo {name} >> order; exit 143" TERM; touch {name}.up; while :; do sleep 0.02; done'
FINISHES = "echo {name} >> order; exit 0"


class ShellFleet:
    """Builds a supervisor over scripts and records its messages."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.files = RunFiles(folder)
        self.said: list[str] = []
        self.failures: list[tuple[str, str, list[str]]] = []
        self.journals: list[FleetJournal] = []
        for path in (self.files.logs, self.files.metrics):
            path.mkdir()

    def spec(self, name: str, script: str) -> ProcessSpec:
        return ProcessSpec(
            name=name,
            command=("sh", "-c", f"cd {self.folder}; " + script.replace("{name}", name)),
            log=self.files.log_of(name),
            environment=dict(os.environ),
            finishes=not is_synchronizer(name) and not name.startswith(("redis", "shard")),
        )

    def supervisor(
        self,
        learners: list[str],
        *,
        synchronizer: str = SERVES,
        synchronizers: Mapping[str, str] | None = None,
        redis: str | None = None,
        shards: Mapping[str, str] | None = None,
        leader: Callable[[], str | None] = lambda: None,
        evaluator: str = FINISHES,
        restart: Restart = Restart.ALWAYS,
        max_restarts: int = 5,
        drain_s: float = 30.0,
        finish_s: float = 30.0,
        takeover_s: float = 30.0,
        is_complete: Callable[[], bool] = lambda: False,
    ) -> Supervisor:
        plan = Plan(
            files=self.files,
            run_id="test",
            addresses=("127.0.0.1:1",),
            synchronizers=tuple(
                self.spec(name, script)
                for name, script in (synchronizers or {"synchronizer": synchronizer}).items()
            ),
            redis=RedisPlan(url="", process=self.spec("redis", redis)) if redis else None,
            shards={
                name: (self.spec(shard_name(replica, 0), script),)
                for replica, (name, script) in enumerate((shards or {}).items())
            },
            evaluator=self.spec("evaluator", evaluator),
            learners=tuple(self.spec(f"learner-{i}", script) for i, script in enumerate(learners)),
            pages=("http://127.0.0.1:2/",),
        )
        return Supervisor(
            plan,
            leader=leader,
            policy=RestartPolicy(restart=restart, max_restarts=max_restarts),
            bounds=Bounds(
                drain_s=drain_s, finish_s=finish_s, takeover_s=takeover_s, interval_s=0.01
            ),
            journal=self.open_journal(),
            is_complete=is_complete,
            on_failure=lambda *notice: self.failures.append(notice),
        )

    def open_journal(self) -> FleetJournal:
        self.journals.append(FleetJournal(self.files.metrics_of("fleet"), self.said.append))
        return self.journals[-1]

    def run(self, supervisor: Supervisor, when: Callable[[], bool] | None = None) -> RunOutcome:
        """Runs to the end; asks to stop whenever ``when`` holds."""

        def tick() -> None:
            if when is not None and when():
                supervisor.request_stop()

        return supervisor.run(tick)

    def order(self) -> list[str]:
        return (self.folder / "order").read_text().split()

    def up(self, *names: str) -> bool:
        return all((self.folder / f"{name}.up").exists() for name in names)

    def restarts(self) -> dict[str, int]:
        entries = read_fleet(self.files.fleet).processes
        return {entry.name: entry.restarts for entry in entries if entry.restarts}

    def journal(self, kind: str) -> list[str]:
        lines = self.files.metrics_of("fleet").read_text().splitlines()
        return [e["process"] for e in map(json.loads, lines) if e["kind"] == kind]


def once(condition: Callable[[], bool]) -> Callable[[], bool]:
    """Holds the first time that the condition does, and then no more."""
    held: list[bool] = []

    def holds() -> bool:
        if held or not condition():
            return False
        held.append(True)
        return True

    return holds


def gone(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return True
    return state == "Z"
