"""``diloco join`` and ``diloco invite``, with shell commands in place of a training script."""

import asyncio
import signal
import stat
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

from benchmarks.harness.polling import until
from benchmarks.harness.process import DILOCO, Process
from decoupled_diloco.errors import Reason
from decoupled_diloco.security.authority import tls_settings
from decoupled_diloco.security.codes import parse_code
from diloco_fleet.commands import invite as invite_command
from diloco_fleet.commands import join as join_command
from tests.support.messages import mentions, raises
from tests.support.synchronizer.own_authority import enroll, hub_in

pytestmark = pytest.mark.asyncio

JOINED = """echo '{"kind": "joined"}' >>"$DILOCO_JOURNAL" """


async def invite(*arguments: object) -> str:
    words = list(map(str, arguments))
    run = CliRunner().invoke
    result = await asyncio.to_thread(run, invite_command.command, words, catch_exceptions=False)
    return result.stdout.splitlines()[-1]


async def test_an_operator_in_the_hubs_folder_makes_and_revokes_a_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with hub_in(tmp_path) as hub:
        code = parse_code(await invite())
        assert code.addresses == (hub.address,)
        await enroll(code, tmp_path / "site")
        assert code.id in await invite("--revoke", code, "--run-dir", hub.store)
        with raises(Reason.CONFIG_INVALID, "revoked"):
            await enroll(code, tmp_path / "other")


async def test_a_learner_can_neither_make_nor_revoke_a_code(tmp_path):
    async with hub_in(tmp_path) as hub:
        code = hub.code()
        await enroll(code, tmp_path / "site")
        files = tls_settings(tmp_path / "site").items()
        flags = [f"--address={hub.address}", *(f"--{k.replace('_', '-')}={v}" for k, v in files)]
        for arguments in ((), ("--revoke", code.id)):
            with raises(Reason.PERMISSION_DENIED, "learner/east"):
                await invite(*arguments, *flags)


async def test_a_code_is_made_from_the_authority_alone(tmp_path):
    async with hub_in(tmp_path) as hub:
        offline = ("--authority", tmp_path / "authority", "--hub", hub.address)
        await enroll(
            parse_code(await invite(*offline, "--run-id=run", "--days=inf")), tmp_path / "a"
        )
        with raises(Reason.CONFIG_CONFLICT, "--run-id"):
            await invite(*offline)


@pytest.mark.parametrize(
    ("codes", "expected"),
    [
        ([75, 143, 137, 74, 0], 0),
        ([1, 64], 64),
        ([65], 65),
        ([80], 80),
        ([1] * 5, 1),
        ([*[75] * 6, 1, 1, 1, 1, 2, 1, 0], 0),
    ],
)
async def test_the_launcher_is_restarted_while_that_can_help(
    tmp_path, monkeypatch, codes, expected
):
    journal = tmp_path / "journal"
    left = list(codes)

    def run_once(_):
        with journal.open("a") as file:
            file.write('{"kind": "joined"}\n')
        return left.pop(0)

    monkeypatch.setattr(join_command._Restarts, "_run_once", run_once)
    monkeypatch.setattr("diloco_fleet.local.process._BACKOFF_FIRST_S", 0.0)
    assert join_command._Restarts({}, journal, is_island=False).run() == expected
    assert not left


@pytest.fixture
def join(tmp_path):
    with ExitStack() as stack:

        def start(name, code, script, *options, **variables):
            command = [*DILOCO, "join", code, *options, "--", "sh", "-c", script]
            return Process(stack, command, tmp_path / name, variables, cwd=tmp_path)

        yield start


async def ended(process: Process) -> int:
    return await asyncio.to_thread(process.wait)


@pytest.mark.integration
async def test_sites_in_one_folder_keep_their_ids_and_return_without_the_hub(tmp_path, join):
    script = f'mkdir -p "${{DILOCO_JOURNAL%/*}}"; {JOINED}; env; echo ready; exec sleep 600'
    async with hub_in(tmp_path) as hub:
        code = hub.code()
        sites = [join(name, code, script) for name in "ab"]
        await until(lambda: all("\nready" in x.output() for x in sites))
    for site, number in zip(sites, (signal.SIGTERM, signal.SIGINT), strict=True):
        site.send_signal(number)
        assert await ended(site) == 143
    sites.append(join("c", code, script))
    await until(lambda: "\nready" in sites[2].output())
    seen = [dict(x.partition("=")[::2] for x in site.output().splitlines()) for site in sites]
    ids = [x["DILOCO_LEARNER_ID"] for x in seen]
    assert len(set(ids[:2])) == len(set(ids)) == 2
    [folder] = tmp_path.glob("joined/run-*")
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    assert seen[0]["DILOCO_CHECKPOINTS"] == str(folder / "checkpoints")
    assert seen[0]["DILOCO_TLS_KEY"] == str(folder / "tls" / ids[0] / "tls.key")
    assert (seen[0]["DILOCO_ADDRESS"], seen[0]["DILOCO_RUN_ID"]) == (hub.address, "run")
    assert str(code) not in sites[0].output()


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "variables", "words"),
    [
        ("true", {}, ("without joining",)),
        ("no-such-program", {}, ("a restart cannot help",)),
        ("true", {"PET_NNODES": "2"}, ("--learner-id",)),
        ("true", {"DILOCO_INSECURE": "true"}, ("leave out insecure",)),
    ],
)
async def test_a_mistake_ends_the_site_at_once(tmp_path, join, script, variables, words):
    async with hub_in(tmp_path) as hub:
        site = join("site", hub.code(), script, **variables)
        assert await ended(site) == 64
    assert mentions(site.output(), *words)
    assert "Traceback" not in site.output()
