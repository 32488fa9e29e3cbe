"""A model of a fleet's processes, for a fake cluster that runs none."""

from __future__ import annotations

import json
import time
from collections import defaultdict
from typing import Any

from tests.support.k8s_double.controllers import INDEX
from tests.support.k8s_double.objects import Object, Store, is_ending, is_over, is_ready

_ROUND_S = 0.1
COMPONENT = "app.kubernetes.io/component"


class Fleet:
    """A model fleet that merges rounds while it has a leader and a learner.

    Args:
        store: where the pods are.

    Attributes:
        loses: rounds that every failover loses; a healthy fleet loses none.
        drained: uids of the pods of drained learners.
    """

    def __init__(self, store: Store) -> None:
        self.store = store
        self.loses = 0
        self.drained: set[str] = set()
        self.term, self.step, self._leader = 0, 0, ""
        self._journals: dict[str, list[str]] = defaultdict(list)
        self._metrics: dict[str, list[str]] = defaultdict(list)
        self._read: set[str] = set()
        self._next_s = 0.0

    def go_on(self) -> None:
        """Time passes."""
        leader = self._find_leader()
        if leader is None or time.monotonic() < self._next_s:
            return
        self._next_s = time.monotonic() + _ROUND_S
        learners = self.learners()
        if learners:
            self.step += 1
            names = [self.name(x) for x in learners]
            self._write(
                leader, "round", term=self.term, global_step=self.step, fragment=self.step % 24,
                digest=self._digest(), live=names, contributors=names, tokens=1, measured_h=1.0,
                bytes_up=1, bytes_down=1,
            )  # fmt: skip
            for pod in learners:
                self._apply(pod)

    def _apply(self, pod: Object) -> None:
        applied = [[self.step % 24, self.term, self.step, self._digest()]]
        self._metrics[pod["metadata"]["uid"]].append(_line(
            "step", local_step=self.step, global_step=self.step, loss=1.0, num_tokens=1,
            step_s=1.0, compute_s=1.0, overhead_s=0.0, state="online", incarnation="1.1",
            applied=applied,
        ))  # fmt: skip

    def _digest(self) -> str:
        return f"{self.term}-{self.step}"

    def _write(self, pod: Object, kind: str, **values: Any) -> None:
        self._journals[pod["metadata"]["name"]].append(_line(kind, **values))

    def _find_leader(self) -> Object | None:
        ready = self.pods("synchronizer")
        found = next((x for x in ready if x["metadata"]["uid"] == self._leader), None)
        if found is None and ready:
            found = ready[0]
            self._leader = found["metadata"]["uid"]
            self.term += 1
            self.step = max(self.step - (self.loses if self.term > 1 else 0), 0)
            self._write(found, "start", term=self.term, global_step=self.step)
        return found

    def pods(self, component: str) -> list[Object]:
        """Pods that are ready and stay."""
        return [
            x
            for x in self.store.all("pods")
            if x["metadata"]["labels"].get(COMPONENT) == component
            and is_ready(x)
            and not is_over(x)
            and not is_ending(x)
        ]

    def learners(self) -> list[Object]:
        """Those that train."""
        return [x for x in self.pods("learner") if x["metadata"]["uid"] not in self.drained]

    @staticmethod
    def name(pod: Object) -> str:
        """A learner's id in the run."""
        return f"local-{pod['metadata']['labels'][INDEX]}"

    # -- what is asked in a pod -------------------------------------------------------------------

    def execute(self, pod: Object, command: list[str]) -> tuple[int, str]:
        """Answers a command executed in a pod."""
        text, name = " ".join(command), pod["metadata"]["name"]
        if command[0] == "python":
            assert "127.0.0.1:8080/status.json" in text, text
            compile(command[2], "asked", "exec")
            return 0, json.dumps({"status": self._status(pod)})
        if command[0] == "sh":
            if name not in self._read:  # kubectl loses an answer now and then: here the first
                self._read.add(name)
                return 0, ""
            if "journal.jsonl" in text:
                return 0, "".join(self._journals[name])
            assert "metrics/local-*.jsonl" in text, text
            return 0, "".join(self._metrics[pod["metadata"]["uid"]])
        assert command[:2] == ["diloco", "drain"], command
        self.drained |= {
            x["metadata"]["uid"] for x in self.learners() if self.name(x) == command[2]
        }
        return 0, f"{command[2]} drains\n"

    def _status(self, pod: Object) -> Object:
        leads = pod["metadata"]["uid"] == self._leader
        others = [x for x in self.pods("synchronizer") if x is not pod]
        names = [self.name(x) for x in self.learners()]
        return {
            "role": "leading" if leads else "following",
            "claim": {"term": self.term},
            "global_step": self.step,
            "learners": [{"learner_id": x, "state": "live"} for x in names] if leads else [],
            "replication": {"replicas": [{"connected": True, "in_sync": True} for _ in others]}
            if leads
            else None,
        }


def _line(kind: str, **values: object) -> str:
    return json.dumps({"kind": kind, "time": time.time(), **values}) + "\n"
