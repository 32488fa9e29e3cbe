"""A fleet that is started by hand, with TLS, lives through the events of a long run."""

import secrets
import shlex
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.process import SYNCHRONIZER
from benchmarks.harness.process_set import ProcessSet
from decoupled_diloco.errors import EXIT_OK, EXIT_TERMINATED, EXIT_TOLD_TO_LEAVE
from diloco_fleet.local.plan import free_ports
from tests.support.story.deployment import EVALUATE_EVERY, SYNCHRONIZERS, Deployment
from tests.support.story.story import Story
from tests.support.synchronizer.redis_server import running_redis

pytestmark = [pytest.mark.integration, pytest.mark.release]

LEARNER = (sys.executable, "-m", "learner_client.cli")


class ByHand(Deployment):
    """A restarted synchronizer gets only the settings that change. One evaluator sees it all."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        super().__init__(folder)
        self._redis = stack.enter_context(running_redis(folder))
        self._all = ProcessSet(stack, folder, {"OMP_NUM_THREADS": "1"}, cwd=folder)
        self._sites: set[str] = set()
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(0, 0)]

    def wait_until(self, condition, what):
        return self._all.wait_until(condition, what)

    def start_hub(self, **settings):
        self.issue_hub_certificates()
        (key := self.folder / "key").touch(0o600)
        key.write_text(secrets.token_hex(32))
        self._serve(*SYNCHRONIZERS, **settings)
        flags = (f"--evaluate-command={self._script('evaluate')}", f"--every={EVALUATE_EVERY}")
        self._connect("evaluator", "viewer/evaluator", "evaluate", *flags)

    def start_site(self, site, pace_s):
        flags = (f"--command={self._script('train')}", f"--pace={pace_s}")
        flags += (f"--checkpoints={site}/checkpoints", "--snapshots=snapshots")
        self._connect(site, f"learner/{site}-0", "train", *flags)
        self._sites.add(site)

    def kill(self, synchronizer):
        self._all.kill(synchronizer)
        self._serve(synchronizer)

    def remove_drained(self, site):
        self._expect_exit(EXIT_TOLD_TO_LEAVE, site)
        self._sites.remove(site)

    def change_settings(self, **settings):
        self._stop(*SYNCHRONIZERS)
        self._serve(*SYNCHRONIZERS, **settings)

    def stop_sites(self):
        self._stop(*self._sites)

    def roll_back(self, snapshot):
        self._stop(*SYNCHRONIZERS)
        flags = ("--run-id=run", "--snapshots=snapshots", f"--snapshot={snapshot}")
        for name in SYNCHRONIZERS:
            command = (*SYNCHRONIZER, "restore", f"--store={name}", *flags, "--skip-data=discarded")
            self._all.start("restore", command)
            self._expect_exit(EXIT_OK, "restore")
        self._serve(*SYNCHRONIZERS)

    def finish(self):
        evaluator = self._all.processes["evaluator"]
        self._expect_exit(EXIT_OK, *self._sites, "evaluator")
        assert "it starts again" not in evaluator.output()
        return self.folder / "evaluator/model"

    def _script(self, task: str) -> str:
        return shlex.join([sys.executable, str(self.shared / "script.py"), task])

    def _serve(self, *names: str, **settings: object) -> None:
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
        flags += [f"--redis={self._redis.address}", "--key-file=key", "--snapshots=snapshots"]
        for name in names:
            index = SYNCHRONIZERS.index(name)
            own = (f"--address={self.addresses[index]}", f"--peers={self.addresses[1 - index]}")
            command = (*SYNCHRONIZER, "serve", f"--store={name}", *own, *flags)
            self._all.start(name, command, **self.tls_variables(f"synchronizer/{name}"))

    def _connect(self, name: str, identity: str, *arguments: str) -> None:
        flags = (f"--address={','.join(self.addresses)}", f"--run-dir={name}")
        self._all.start(name, (*LEARNER, *arguments, *flags), **self.tls_variables(identity))

    def _stop(self, *names: str) -> None:
        for name in names:
            self._all.processes[name].send_signal(signal.SIGTERM)
        self._expect_exit(EXIT_TERMINATED, *names)

    def _expect_exit(self, code: int, *names: str) -> None:
        for process in map(self._all.processes.pop, names):
            assert process.wait() == code, process.describe()


@pytest.mark.timeout(900)
def test_a_run_outlives_its_leader_sites_settings_and_bad_data(tmp_path):
    with ExitStack() as stack:
        sys.stdout.write(Story(ByHand(stack, tmp_path)).run())
