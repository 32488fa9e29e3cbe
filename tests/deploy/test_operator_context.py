"""Operator commands reach a fleet through a fake Kubernetes API, with the real kubectl."""

import asyncio
import base64
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from click.testing import Result
from safetensors.torch import load_file

from decoupled_diloco.security.identity import Role
from decoupled_diloco.security.tokens import KnownTokens
from synchronizer_server.rpc.guard import identify_by
from tests.support.chaos.fake_cluster import FakeCluster, kubeconfig
from tests.support.fleet.command_line import diloco
from tests.support.fleet.fake_admin import Admin, served
from tests.support.messages import mentions
from tests.support.synchronizer.access_kit import seeded
from tests.support.synchronizer.fake_learner import TENSORS, FakeLearner, LoopbackLeader, serving
from tests.support.tls_files import Authority, Tokens

pytestmark = pytest.mark.integration

BOTH = ("--context", "hub", "--context", "site")


@pytest.fixture
def clusters(tmp_path: Path) -> Iterator[dict[str, FakeCluster]]:
    """The current context is a site without synchronizers. The API of ``lost`` only fails."""
    fakes = {"hub": FakeCluster(), "site": FakeCluster(), "lost": FakeCluster()}
    for index in range(2):
        fakes["site"].end(f"synchronizer-{index}")
    fakes["lost"].refused["GET", "pods"] = 503
    with kubeconfig(tmp_path, fakes["site"], **fakes):
        yield fakes


def place(cluster: FakeCluster, **addresses: str) -> None:
    """Lets pods, such as ``synchronizer_0``, answer from these local addresses."""
    for pod, address in addresses.items():
        cluster.ports[pod.replace("_", "-")] = int(address.rpartition(":")[2])


def test_commands_go_to_the_new_leader_after_a_failover(clusters: dict[str, FakeCluster]) -> None:
    first, second = Admin("leading"), Admin("following")
    with served(first) as one, served(second) as other:
        place(clusters["hub"], synchronizer_0=one, synchronizer_1=other)
        assert diloco("drain", "a", *BOTH).exit_code == 0
        assert (len(first.asked), len(second.asked)) == (1, 0)

        del clusters["hub"].ports["synchronizer-0"]
        between = diloco("drain", "a", *BOTH)
        assert mentions(between.output, "synchronizer-0,synchronizer-1", "leads now", "try again")

        second.role = "leading"
        assert diloco("drain", "a", *BOTH).exit_code == 0
        assert "snapshot 2.17 has begun" in diloco("snapshot", "--no-wait", *BOTH).output
        assert (len(first.asked), len(second.asked)) == (1, 2)
        shown = diloco("status", "hub,site").output
        assert mentions(shown, "synchronizer-0 away", "synchronizer-1 leading")
        assert "127.0.0.1" not in shown


def test_standby_in_another_cluster_is_found_when_the_hub_is_lost(
    clusters: dict[str, FakeCluster],
) -> None:
    clusters["site"].start("synchronizer", 2)
    with served(Admin("leading")) as address:
        place(clusters["site"], synchronizer_2=address)
        done = diloco("status", "--json", "--context", "lost", "--context", "site")
        assert mentions(done.stderr, "left out", "context lost")
        [seen] = json.loads(done.stdout)["synchronizers"]
        assert (seen["address"], seen["role"]) == ("synchronizer-2", "leading")
        assert diloco("quorum", "--namespace", "diloco").exit_code == 0, "the current context"


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("status --context site", ("context site", "no synchronizer", "--context")),
        ("status --namespace run", ("namespace run", "current context", "no synchronizer")),
        ("status --context typo", ("typo", "KUBECONFIG")),
        ("status --context lost", ("does not answer", "context lost")),
        ("status --context hub", ("no synchronizer answers at synchronizer-0, synchronizer-1",)),
        ("drain a --context hub --address a:1", ("--address or --context", "not both")),
        ("snapshot --namespace run --run-dir x", ("--run-dir or --namespace", "not both")),
        ("snapshot list --context hub", ("PATH or URL",)),
        ("export runs/x --context hub --out x", ("RUN or --context", "not both")),
        ("status typo", ("runs/typo", "no such context")),
        ("status site --namespace run", ("namespace run", "context site", "no synchronizer")),
    ],
)
@pytest.mark.usefixtures("clusters")
def test_a_mistake_gets_one_line(arguments: str, words: tuple[str, ...]) -> None:
    done = diloco(*arguments.split())
    assert done.exit_code != 0
    [line] = done.output.splitlines()
    assert mentions(line, *words)


def test_a_missing_permission_is_named(clusters: dict[str, FakeCluster]) -> None:
    clusters["hub"].forbidden.add(("create", "pods/portforward"))
    assert mentions(diloco("status", *BOTH).output, "create pods/portforward", "context hub")


def test_a_refused_port_forward_is_not_blamed_on_the_synchronizers(
    clusters: dict[str, FakeCluster],
) -> None:
    clusters["hub"].refused["POST", "portforward"] = 403
    [line] = diloco("status", *BOTH).output.splitlines()
    assert mentions(line, "synchronizer-0 cannot be reached", "pods/portforward")


@asynccontextmanager
async def secured(
    root: Path, proof: str
) -> AsyncIterator[tuple[LoopbackLeader, FakeLearner, list[str]]]:
    """Yields a seeded leader with TLS, its learner, and the flags that identify an operator."""
    authority = Authority(root)
    tokens = Tokens(root, authority.ca)
    by_token = proof == "token"
    issuer = tokens if by_token else authority
    learner = issuer.security(Role.LEARNER, "a")
    operator = issuer.security(Role.OPERATOR, "ada")
    flags = [f"--tls-cert={operator.cert}", f"--tls-key={operator.key}"]
    if by_token:
        flags = [f"--token-file={root}/operator-ada.token"]
    identify = identify_by(KnownTokens(tokens.known) if by_token else None)
    async with serving(security=authority.server(), identify=identify, by_token=by_token) as fleet:
        yield fleet, await seeded(fleet, "test", "a", learner), [f"--tls-ca={authority.ca}", *flags]


@pytest.mark.asyncio
@pytest.mark.parametrize("proof", ["certificate", "token"])
async def test_an_operator_exports_and_drains_over_tls(
    clusters: dict[str, FakeCluster], tmp_path: Path, proof: str
) -> None:
    async def ask(*arguments: str) -> Result:
        return await asyncio.to_thread(diloco, *arguments, "--context", "hub")

    async with secured(tmp_path, proof) as (fleet, learner, flags):
        place(clusters["hub"], synchronizer_1=fleet.address)
        assert "uses TLS" in (await ask("status")).output
        assert "synchronizer-1 leading" in (await ask("status", *flags)).output

        for name, source in (("direct", fleet.address), ("forwarded", "--context=hub")):
            arguments = ("export", source, f"--out={tmp_path / name}", *flags)
            done = await asyncio.to_thread(diloco, *arguments)
            assert done.exit_code == 0, done.output
        direct, forwarded = (tmp_path / x / "model.safetensors" for x in ("direct", "forwarded"))
        assert set(load_file(forwarded)) == {x.name for x in TENSORS}
        assert forwarded.read_bytes() == direct.read_bytes()

        assert (await ask("drain", "a", "--reason=repairs", *flags)).exit_code == 0
        assert "repairs" in str(await learner.expect("drain"))


def secret_of(flags: list[str]) -> dict[str, str]:
    files = (base64.b64encode(Path(x.partition("=")[2]).read_bytes()).decode() for x in flags)
    return dict(zip(("ca.crt", "tls.crt", "tls.key"), files, strict=True))


@pytest.mark.asyncio
async def test_the_operators_certificate_comes_from_the_releases_secret(
    clusters: dict[str, FakeCluster], tmp_path: Path
) -> None:
    hub = clusters["hub"]
    async with secured(tmp_path, "certificate") as (fleet, learner, flags):
        place(hub, synchronizer_1=fleet.address)
        hub.add("Secret", "operator-tls", data=secret_of(flags))
        done = await asyncio.to_thread(diloco, "drain", "a", "--reason=repairs", *BOTH)
        assert done.exit_code == 0, done.output
        assert "repairs" in str(await learner.expect("drain"))

        hub.refused["GET", "secrets"] = 403
        done = await asyncio.to_thread(diloco, "status", *BOTH)
        assert mentions(done.output, "no permission for secrets/operator-tls", "--tls-cert")
