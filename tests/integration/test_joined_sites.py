"""Machines join a hub with one command each. Each has its own network namespace and folder."""

import json
import re
import shlex
import shutil
import subprocess
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import psutil
import pytest

from benchmarks.harness.polling import wait_for
from benchmarks.harness.process import Process, environment
from benchmarks.harness.released import ROOT
from decoupled_diloco.security.certificates import load_certificate
from diloco_fleet.chaos.host import Host
from tests.support.chaos.bridged import Bridged, network_of
from tests.support.documents import blocks, page
from tests.support.fleet.view import read_lines
from tests.support.programs import require

pytestmark = pytest.mark.release

SERVE, JOIN, WATCH = blocks(
    page("getting-started").partition("## Three machines")[2].partition("\n## ")[0], "sh"
)
LIFE_S = 24
SHORT_LIVED = {"DILOCO_CERTIFICATE_DAYS": str(LIFE_S / 86400)}
LISTENING = "0A"


class Machine:
    """It begins with nothing but the user's script."""

    def __init__(self, stack: ExitStack, bridged: Bridged, index: int, root: Path) -> None:
        self._stack = stack
        self._container = bridged.containers[index]
        self.address = bridged.address(index)
        self.folder = root / f"machine-{index}"
        self.folder.mkdir()
        shutil.copy(ROOT / "examples/train.py", self.folder)
        Host().run(*self._container.inside("ip", "link", "set", "lo", "up"))

    def start(self, line: str, name: str, **variables: str) -> Process:
        command = self._container.inside(*shlex.split(line))
        return Process(self._stack, command, self.folder.parent / name, variables, cwd=self.folder)

    def run(self, lines: str) -> subprocess.CompletedProcess[str]:
        command = self._container.inside("bash", "-ec", lines)
        return subprocess.run(
            command, cwd=self.folder, env=environment(), capture_output=True, text=True, check=False
        )

    def merged(self, options: str = "") -> dict[str, int]:
        """The accepted pushes of each live learner, according to the present leader."""
        status = json.loads(self.run(f"diloco status --json {options}").stdout or "{}")
        live = [x for x in (status.get("status") or {}).get("learners", []) if x["state"] == "live"]
        return {x["learner_id"]: int(x.get("accepted", 0)) for x in live}

    def wait_for_merges(self, running: Process, count: int = 2, options: str = "") -> set[str]:
        """Waits until so many learners each had a further push merged, and returns their ids."""
        before = self.merged(options)

        def advanced() -> set[str] | None:
            ids = {x for x, n in self.merged(options).items() if n > before.get(x, 0)}
            return ids if len(ids) == count else None

        return running.wait_until(advanced, "merges")

    def certificate_end(self) -> datetime:
        [path] = self.folder.glob("joined/*/tls/*/tls.crt")
        return load_certificate(path.read_bytes(), "tls.crt").not_after

    def listens(self) -> bool:
        tables = Path(f"/proc/{self._container.pid}/net").glob("tcp*")
        return any(x.split()[3] == LISTENING for t in tables for x in t.read_text().splitlines())


@pytest.fixture
def machines(tmp_path):
    if why := Host().refusal() or Host().missing("ip", "unshare", "nsenter", "setpriv"):
        pytest.skip(f"no network namespaces here: {why}")
    with network_of(None), ExitStack() as stack:
        bridged = Bridged(stack, 3)
        yield [Machine(stack, bridged, index, tmp_path) for index in range(3)]


def printed_code(hub: Process) -> str:
    return hub.wait_until(lambda: re.search(r"diloco join (\S+) --", hub.output()), "a code")[1]


def script_of(site: Process) -> psutil.Process:
    family = psutil.Process(site.pid).children(recursive=True)
    return next(x for x in reversed(family) if x.cmdline()[-1:] == ["train.py"])


def starts(site: Process) -> list[int]:
    return [int(x) for x in re.findall(r"(?m)^starting at global step (\d+)", site.output())]


def test_three_machines_train_through_a_killed_site_a_killed_hub_and_a_renewal(machines):
    center, *outer = machines
    hub = center.start(SERVE, "hub", **SHORT_LIVED)
    code = printed_code(hub)
    line = JOIN.replace("CODE", code)
    variables = {"PYTHONUNBUFFERED": "1", "DILOCO_CHECKPOINT_EVERY_S": "1"}
    variables["DILOCO_RECOVER"] = "checkpoint"  # A restart takes so many syncs that a peer may win.
    east, west = (x.start(line, f"site-{i}", **variables) for i, x in enumerate(outer))
    ids = center.wait_for_merges(hub)
    first_end = outer[0].certificate_end()
    assert not any(machine.listens() for machine in outer)
    script = script_of(east)
    assert not any(code in x for p in (script, *script.parents()) for x in p.cmdline())
    assert code not in script.environ().values()

    wait_for(lambda: [*outer[0].folder.glob("joined/*/checkpoints/*.safetensors")], "a checkpoint")
    script.kill()
    east.wait_until(lambda: len(starts(east)) == 2, "the restart of the script")
    assert center.wait_for_merges(east) == ids

    script = script_of(west)
    west.kill()
    wait_for(lambda: not script.is_running(), "the end of the killed site's script")
    west = outer[1].start(line, "site-1", **variables)
    west.wait_until(lambda: len(starts(west)) == 2, "the return of the site")
    assert center.wait_for_merges(west) == ids

    hub.kill()
    hub = center.start(SERVE, "hub", **SHORT_LIVED)
    assert center.wait_for_merges(hub) == ids

    wait_for(lambda: datetime.now(UTC) > first_end, "the end of the first certificate")
    assert center.wait_for_merges(hub) == ids
    assert outer[0].certificate_end() > first_end

    for site in (east, west):
        assert "renewed the certificate" in site.finish()
        assert len(starts(site)) == 2
        assert starts(site)[1] > 0
    [journal] = outer[0].folder.glob("joined/*/metrics/*.jsonl")
    sources = [x["source"] for x in read_lines(journal) if x["kind"] == "recovered"]
    assert sources == ["fresh", "checkpoint"]
    [one], [other] = ([*x.folder.glob("joined/*/*.safetensors")] for x in outer)
    assert one.read_bytes() == other.read_bytes()
    watched = center.run(WATCH)
    assert "complete" in watched.stdout, watched.stderr
    assert (center.folder / "model/model.safetensors").exists()


ISLAND = """
import torch
import torch.distributed as dist
from learner_client import Island

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
with Island(model, optimizer, tokens_per_step=1) as island:
    print(f"starting at global step {island.global_step}", flush=True)
    for batch in island.batches(torch.utils.data.DataLoader(torch.ones(10**5, 8))):
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.mark.redis
def test_an_island_of_two_nodes_follows_a_failover_until_its_code_is_revoked(machines):
    require("redis-server", "install it")
    center, *nodes = machines
    center.start("redis-server --bind 127.0.0.1 --save ''", "redis")
    (center.folder / "key").write_text("the secret of both synchronizers")

    def synchronizer(port: int) -> Process:
        return center.start(
            f"diloco-synchronizer serve --address 0.0.0.0:{port} --store store-{port} "
            f"--advertise {center.address}:{port} --peers {center.address}:{100103 - port} "
            "--authority authority --redis redis://127.0.0.1:6379 --key-file key --num-learners 1 "
            "--total-tokens 1M --lease-timeout-s 3",
            f"hub-{port}",
            **SHORT_LIVED,
        )

    hubs = {port: synchronizer(port) for port in (50051, 50052)}
    own = "--run-dir store-50051"
    wait_for(lambda: center.run(f"diloco status {own}").returncode == 0, "the hub")
    code, spent = (center.run(f"diloco invite {own}").stdout.strip() for _ in range(2))
    assert center.run(f"diloco invite --revoke {spent[:10]} {own}").returncode == 0
    sites = []
    for rank, node in enumerate(nodes):
        (node.folder / "train.py").write_text(ISLAND)
        torchrun = f"torchrun --nnodes 2 --node-rank {rank} --master-addr {nodes[0].address}"
        line = f"diloco join {code} --learner-id east --pace 0.05 -- {torchrun} train.py"
        sites.append(node.start(line, f"node-{rank}", GLOO_SOCKET_IFNAME="eth0"))
    assert center.wait_for_merges(sites[0], 1, own) == {"east"}

    script_of(sites[1]).kill()
    sites[0].wait_until(lambda: all(len(starts(x)) == 2 for x in sites), "the island's restart")
    center.wait_for_merges(sites[0], 1, own)

    status = json.loads(center.run(f"diloco status --json {own}").stdout)
    [leader] = (x["address"] for x in status["synchronizers"] if x["role"] == "leading")
    hubs[int(leader.rpartition(":")[2])].kill()
    last_end = max(node.certificate_end() for node in nodes)
    wait_for(lambda: datetime.now(UTC) > last_end, "the end of the old leader's certificates")
    center.wait_for_merges(sites[0], 1, own)
    refused = nodes[0].run(f"diloco join {spent} -- python train.py")
    assert (refused.returncode, "is revoked" in refused.stderr) == (64, True)

    revoked = center.run(f"diloco invite --revoke {code} {own}")
    assert "did not answer" in revoked.stderr
    for site in sites:
        assert site.wait() in {64, 65}, site.describe()
        assert "is revoked" in site.output()
