"""The ``diloco`` command: its surface, its settings, and its errors for bad input."""

import dataclasses
import json
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent import futures
from pathlib import Path
from typing import Any

import click
import grpc
import pytest

from decoupled_diloco.layout import TensorSpec
from decoupled_diloco.rpc.settings_proto import settings_to_proto
from decoupled_diloco.rpc.wire import tensors_to
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc
from diloco_fleet import cli
from diloco_fleet.admin.status import Seen, StatusClient, StatusPoller, newest
from diloco_fleet.commands import run as run_module
from diloco_fleet.report import writing as reporting
from diloco_fleet.run_files import FleetFile, ProcessInfo, RunFiles, hold_run
from tests.support.cli_surface import SURFACE
from tests.support.fleet.command_line import diloco, refused
from tests.support.run_settings import paper_settings


@pytest.fixture(autouse=True)
def somewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def commands_of(group: click.Group, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    """Every command by its whole name, those within groups too."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from commands_of(command, f"{prefix}{name} ")
        else:
            yield prefix + name, command


def test_the_surface_is_pinned() -> None:
    """A new command or flag is a decision: it changes this table."""
    found = {
        name: {
            option.opts[0]
            for option in command.params
            if isinstance(option, click.Option) and not option.hidden
        }
        for name, command in commands_of(cli.diloco)
    }
    assert found == {name: set(flags.split()) for name, flags in SURFACE.items()}


def test_every_option_has_help() -> None:
    context = click.Context(cli.diloco)
    for name in cli.COMMANDS:
        command = cli.diloco.get_command(context, name)
        assert command is not None
        assert command.help
        for option in command.params:
            assert not isinstance(option, click.Option) or option.help, (name, option.name)


@pytest.mark.parametrize(
    ("arguments", "reason", "words"),
    [
        (["--quorum", "9"], "QUORUM_ABOVE_LEARNERS", ["quorum is 9", "4 learners"]),
        (["--learnerz", "3"], "CONFIG_UNKNOWN_KEY", ["--learners"]),
        (["--learners", "many"], "CONFIG_INVALID", ["--learners"]),
        (["--learners", "0"], "CONFIG_INVALID", ["num_learners is 0"]),
        (["--preset", "tinny"], "CONFIG_INVALID", ["did you mean 'tiny'"]),
        (["--global-steps", "-1"], "CONFIG_INVALID", ["total_global_steps is -1"]),
        (["--num-fragments", "2"], "CONFIG_CONFLICT", ["num_fragments is 2", "overlap"]),
        (["--slow-learner", "2:1.5"], "CONFIG_INVALID", ["'2:1.5'"]),
        (["--slow-learner", "2:0"], "CONFIG_INVALID", ["'2:0'"]),
        (["--slow-learner", "half"], "CONFIG_INVALID", ["'half'"]),
        (["--slow-learner", "4:0.5"], "CONFIG_INVALID", ["0 to 3"]),
        (["--restart", "sometimes"], "CONFIG_INVALID", ["always, on-failure, never"]),
        (["--pace", "-1"], "CONFIG_INVALID", ["pace is -1.0"]),
        (["--codec-up", "fp8"], "CONFIG_INVALID", ["fp8"]),
        (["--name", "a b"], "CONFIG_INVALID", ["'a b'"]),
        (["--resume"], "CONFIG_INVALID", ["--name or --run-dir"]),
        (["--snapshot", "latest"], "CONFIG_CONFLICT", ["--resume"]),
        (["--resume", "--name", "gone"], "RUN_NOT_FOUND", ["runs/gone"]),
        (["--resume", "--name", "x", "--data", "y"], "CONFIG_CONFLICT", ["--data"]),
        (["--config", "none.toml"], "CONFIG_INVALID", ["none.toml"]),
        (["--data", "/no/such/text"], "DATA_MISSING", ["/no/such/text"]),
    ],
)
def test_run_refuses_bad_settings(
    arguments: list[str], reason: str, words: list[str], somewhere: Path
) -> None:
    refused(diloco("run", "--device", "cpu", *arguments), reason, *words)
    assert not list(somewhere.rglob("config.toml")), "nothing is left behind"


def test_run_refuses_unknown_settings_in_a_file_with_the_nearest_name(somewhere: Path) -> None:
    (somewhere / "f.toml").write_text("[run]\nquorom = 2\n")
    refused(diloco("run", "--config", "f.toml"), "CONFIG_UNKNOWN_KEY", "quorom", "quorum")
    (somewhere / "f.toml").write_text("[fleeet]\npace = 2\n")
    refused(diloco("run", "--config", "f.toml"), "CONFIG_UNKNOWN_KEY", "fleeet", "fleet")
    (somewhere / "f.toml").write_text('[run]\ndata_mode = "shards"\n[trainer]\nnum_shards = 2\n')
    refused(diloco("run", "--config", "f.toml"), "CONFIG_CONFLICT", "num_shards is 2")
    (somewhere / "f.toml").write_text('[run]\ntrainer_json = "{}"\n')
    refused(diloco("run", "--config", "f.toml"), "CONFIG_CONFLICT", "[trainer]")


@pytest.mark.parametrize(
    ("content", "reason"), [(b"", "DATA_EMPTY"), (b"\x00\xff" * 50, "DATA_BINARY")]
)
def test_run_refuses_data_that_is_no_text_and_leaves_nothing(
    content: bytes, reason: str, somewhere: Path
) -> None:
    (somewhere / "text.txt").write_bytes(content)
    refused(diloco("run", "--device", "cpu", "--name", "a", "--data", "text.txt"), reason)
    assert not (somewhere / "runs" / "a").exists(), "the same name can be used again"


@pytest.mark.parametrize(
    ("device", "reason"),
    [("cuda:99", "DEVICE_UNAVAILABLE"), ("abacus", "CONFIG_INVALID"), ("cpu", "PORT_IN_USE")],
)
def test_missing_device_or_port_is_reported_before_the_corpus_is_written(
    device: str, reason: str, somewhere: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writing a corpus takes seconds."""
    monkeypatch.setattr("learner_client.train.prepared.write_corpus_for", None)
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = str(server.getsockname()[1])
        result = diloco("run", "--device", device, "--port", port)
    refused(result, reason, port if device == "cpu" else device)
    assert not list(somewhere.rglob("config.toml")), "nothing is left behind"


def test_run_refuses_a_directory_that_is_in_use(somewhere: Path) -> None:
    used = somewhere / "runs" / "a"
    used.mkdir(parents=True)
    (used / "precious").touch()
    refused(diloco("run", "--device", "cpu", "--name", "a"), "CONFIG_CONFLICT", "runs/a")
    assert (used / "precious").exists()


def test_resume_refuses_a_run_that_is_running(somewhere: Path) -> None:
    (somewhere / "config.toml").write_text("")
    with hold_run(RunFiles(somewhere)):
        result = diloco("run", "--resume", "--run-dir", ".")
    refused(result, "CONFIG_CONFLICT", "a fleet is running")


def test_status_without_a_fleet(somewhere: Path) -> None:
    refused(diloco("status"), "RUN_NOT_FOUND", "diloco run")
    refused(diloco("status", "--run-dir", "x"), "RUN_NOT_FOUND", "fleet.json")
    refused(diloco("status", "--address", "nowhere"), "CONFIG_INVALID", "nowhere")
    refused(diloco("status", "--address", "10.9.8.7:1"), "CONFIG_CONFLICT", "--insecure")
    refused(diloco("status", "--address", "127.0.0.1:1"), "UNAVAILABLE", "127.0.0.1:1", code=75)
    refused(diloco("status", "--address", "a:1", "--run-dir", "x"), "CONFIG_CONFLICT")
    (somewhere / "fleet.json").write_text("[]")
    refused(diloco("status", "--run-dir", "."), "RUN_NOT_FOUND", "does not describe a fleet")


@pytest.mark.parametrize(
    ("state", "words"),
    [
        ("running", "does not answer right now: it is starting or being restarted, and the learn"),
        ("draining", "the fleet is draining"),
        ("finishing", "the run is complete"),
        ("ended", "its report is being written"),
    ],
)
def test_status_of_a_fleet_whose_synchronizer_is_down(
    somewhere: Path, state: str, words: str
) -> None:
    """The supervisor still runs, so its process table is shown instead of an error."""
    silent = dataclasses.replace(fleet_file("127.0.0.1:1"), state=state)
    silent.write(somewhere / "fleet.json")
    refused(diloco("status", "--run-dir", "."), "UNAVAILABLE", "127.0.0.1:1", code=75)
    with hold_run(RunFiles(somewhere)):
        result = diloco("status", "--run-dir", ".")
        as_json = diloco("status", "--run-dir", ".", "--json")
    assert result.exit_code == as_json.exit_code == 75
    assert words in result.output
    assert re.search(r"learner-0 +running +3", result.output)
    values = json.loads(as_json.output)
    assert values["status"] is None
    assert values["fleet"]["processes"][0]["restarts"] == 3


@pytest.mark.integration
@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["version"], 0),
        (["status"], 75),
        (["chaos", "list"], 0),
        (["run", "--quorum", "2", "--resume", "--name", "amber"], 64),
        (["run", "--resume", "--run-dir=runs/amber"], 64),
    ],
)
def test_commands_that_do_not_train_run_without_torch(
    somewhere: Path, arguments: list[str], code: int
) -> None:
    """torch takes seconds to import; here it cannot be imported at all."""
    root = somewhere / "runs" / "amber"
    root.mkdir(parents=True)
    fleet_file("127.0.0.1:1").write(root / "fleet.json")
    script = "import sys; sys.modules['torch'] = None; from diloco_fleet.cli import main; main()"
    with hold_run(RunFiles(root)):
        done = subprocess.run(
            [sys.executable, "-c", script, *arguments], capture_output=True, text=True, check=False
        )
    assert done.returncode == code, done.stderr
    assert done.stdout or "a fleet is running" in done.stderr


_HELP_OF_EACH = """
import sys
sys.modules["torch"] = None
from diloco_fleet.cli import diloco
for name in sys.argv[1:]:
    diloco.main([*name.split(), "--help"], prog_name="diloco", standalone_mode=False)
"""


@pytest.mark.integration
def test_help_of_every_command_works_without_torch() -> None:
    names = sorted({"", *cli.COMMANDS, *dict(commands_of(cli.diloco))})
    done = subprocess.run(
        [sys.executable, "-c", _HELP_OF_EACH, *names], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert re.findall(r"^Usage: diloco ?(.*?) \[OPTIONS\]", done.stdout, re.MULTILINE) == names


def flags_by_section(text: str) -> list[list[str]]:
    sections = text.partition("\nMain options:\n")[2].split("\n\n")
    # Click caches its own --help, which lacks -h if an earlier test ran the command by itself.
    return [re.findall(r"^  (?!--help )(--[\w-]+)", section, re.MULTILINE) for section in sections]


def test_run_help_shows_a_dozen_flags_and_how_to_list_the_rest() -> None:
    text = diloco("run", "--help").output
    main, rest = flags_by_section(text)
    assert (main[:2], len(main), rest) == (["--learners", "--global-steps"], 12, [])
    assert text.endswith("run --help-all\n")


def test_plan_help_lists_sizing_apart_from_failures() -> None:
    main, *_, others = flags_by_section(diloco("plan", "--help").output)
    assert main[:2] == ["--params", "--chips"]
    assert {"--shard-memory", "--gpus-per-node", "--values"} <= set(main)
    assert {"--mtbi", "--crash-every", "--failover-every"} <= set(others)


def test_help_lists_the_everyday_commands_first() -> None:
    names = re.findall(r"^  ([a-z]+)  ", diloco("--help").output, re.MULTILINE)
    assert names[:3] == ["run", "status", "export"]
    assert sorted(names) == sorted(cli.COMMANDS)


@pytest.mark.parametrize("words", ["run --help-all", "plan --help", "simulate --help"])
def test_help_shows_the_same_defaults_in_every_command(words: str) -> None:
    text = " ".join(diloco(*words.split()).output.split())
    assert "[one of auto, fast, finetune, classic] [default: auto]" in text
    assert "at least one step [default: 12, 24 with recipe classic]" in text


def test_run_help_all_shows_every_flag_once() -> None:
    flags = flags_by_section(diloco("run", "--help-all").output)
    assert flags[-1] == ["--port", "--run-dir", "--help-all"], "the others belong to a named group"
    assert sorted(x for group in flags for x in group) == sorted(SURFACE["run"].split())


def test_command_list_matches_each_commands_help() -> None:
    context = click.Context(cli.diloco)
    for name, summary in cli.COMMANDS.items():
        command = cli.diloco.get_command(context, name)
        assert command is not None
        assert command.help is not None
        assert command.help.partition("\n")[0] == summary
        assert f"{name} " in diloco("--help").output


def test_generate_and_report_without_a_run() -> None:
    refused(diloco("generate"), "RUN_NOT_FOUND")
    refused(diloco("generate", "--model", "x"), "RUN_NOT_FOUND", "x")
    refused(diloco("generate", "--model", "x", "--run-dir", "y"), "CONFIG_CONFLICT")
    refused(diloco("report", "x"), "RUN_NOT_FOUND", "no run in x or runs/x")
    refused(diloco("nonsense"), "CONFIG_INVALID", "nonsense")


@pytest.mark.parametrize("run", ["runs/amber", "amber"])
def test_report_takes_a_run_directory_or_the_id_of_a_run(
    somewhere: Path, monkeypatch: pytest.MonkeyPatch, run: str
) -> None:
    files = RunFiles(somewhere / "runs" / "amber")
    files.metrics.mkdir(parents=True)
    files.config.touch()
    monkeypatch.setattr(reporting, "save_figure", lambda *_, **__: None)
    result = diloco("report", run)
    assert result.exit_code == 0, result.output
    assert files.report.is_file()


def test_version() -> None:
    result = diloco("version")
    assert result.exit_code == 0
    assert result.output.startswith("decoupled-diloco ")


class _Admin(admin_pb2_grpc.AdminServiceServicer):
    def GetStatus(self, request: Any, context: Any) -> admin_pb2.GetStatusResponse:  # noqa: N802
        return admin_pb2.GetStatusResponse(
            run_id="amber", role="leading", state="complete", global_step=2**40
        )

    def GetRun(self, request: Any, context: Any) -> admin_pb2.GetRunResponse:  # noqa: N802
        return admin_pb2.GetRunResponse(
            settings=settings_to_proto(paper_settings(num_fragments=24)),
            tensors=tensors_to(
                [
                    TensorSpec(name="a", shape=(3, 4), dtype="float32", aliases=("b",)),
                    TensorSpec(name="c", shape=(3,), dtype="float32"),
                    TensorSpec(name="d", shape=(2,), dtype="float32"),
                ]
            ),
        )


@pytest.fixture
def address() -> Iterator[str]:
    server = grpc.server(futures.ThreadPoolExecutor(max_workers=2))
    admin_pb2_grpc.add_AdminServiceServicer_to_server(_Admin(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


def fleet_file(address: str, started: float = 1.0) -> FleetFile:
    return FleetFile(
        run_id="amber",
        address=address,
        pid=1,
        state="running",
        started=started,
        processes=(
            ProcessInfo(
                name="learner-0", pid=77, state="running", restarts=3, exit_code=-9, log="l"
            ),
        ),
        pages=("http://127.0.0.1:6/",),
    )


def test_status_finds_the_newest_running_fleet_without_arguments(
    address: str, somewhere: Path
) -> None:
    for name, where, started in (("old", "127.0.0.1:1", 1.0), ("new", address, 2.0)):
        (somewhere / "runs" / name).mkdir(parents=True)
        fleet_file(where, started).write(somewhere / "runs" / name / "fleet.json")
    ended = somewhere / "runs" / "ended"
    ended.mkdir()
    fleet_file("127.0.0.1:1", 3.0).write(ended / "fleet.json")
    runs = [RunFiles(somewhere / "runs" / name) for name in ("old", "new")]
    with hold_run(runs[0]), hold_run(runs[1]):
        result = diloco("status", "--json")
    assert result.exit_code == 0, result.output
    values = json.loads(result.output)
    assert values["address"] == address
    assert values["status"]["global_step"] == 2**40
    assert values["fleet"]["processes"][0]["pid"] == 77
    assert values["fleet"]["pages"] == ["http://127.0.0.1:6/"]
    with hold_run(runs[1]):
        assert "status page: http://127.0.0.1:6/" in diloco("status").output


def test_status_as_a_table_and_watching_until_complete(address: str) -> None:
    table = diloco("status", "--address", address)
    assert "amber" in table.output
    watched = diloco("status", "--address", address, "--watch")
    assert watched.exit_code == 0
    assert f"step {2**40}" in watched.output or "waiting for the synchronizer" in watched.output


def test_the_layout_counts_tied_tensors_once_and_the_fragments_that_there_are(address: str) -> None:
    client = StatusClient(address)
    layout, _ = client.layout()
    assert (layout.num_parameters, layout.num_fragments) == (17, 3)
    client.close()


def test_a_starting_synchronizer_is_preferred_to_one_that_is_away() -> None:
    starting = admin_pb2.GetStatusResponse(role="waiting")
    assert newest([Seen(address="a", status=None), Seen(address="b", status=starting)]) is starting


def test_poller_reports_an_unreachable_synchronizer() -> None:
    with StatusPoller("127.0.0.1:1") as poller:
        give_up = time.monotonic() + 60
        while not poller.snapshot().away_s and time.monotonic() < give_up:
            time.sleep(0.01)
        assert poller.snapshot().away_s > 0.0
        assert poller.snapshot().status is None


def test_the_run_command_is_the_one_of_the_group() -> None:
    assert cli.diloco.get_command(click.Context(cli.diloco), "run") is run_module.command
