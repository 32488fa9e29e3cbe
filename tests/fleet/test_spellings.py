"""Files, variables and flags of all programs accept units, and explain what they refuse."""

import re

import click
import pytest
from click.testing import CliRunner

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.loading import load_settings
from decoupled_diloco.errors import DilocoError, UsageError
from decoupled_diloco.security.files import WatchedFiles
from decoupled_diloco.security.identity import Identity, Proof, Role
from decoupled_diloco.security.tokens import KnownTokens, new_token, read_token, table_line
from decoupled_diloco.settings import RunSettings
from diloco_fleet.chaos.scenario_file import load_scenario
from diloco_fleet.cli import diloco
from diloco_fleet.local.settings import resolve
from learner_client.config.settings import LearnerSettings
from synchronizer_server.cli import cli as synchronizer
from synchronizer_server.rpc.deny_list import DenyList
from synchronizer_server.settings import ServerSettings

ENCODINGS = ("utf-8", "utf-8-sig")


def resolved(flags=None, environ=None, file=None):
    """The settings of `diloco run`, by name."""
    found = resolve(flags or {}, environ or {}, file, default_run_id="a")
    parts = (found.trainer.value, found.fleet.value, found.run.value)
    return {x.name: getattr(part, x.name) for part in parts for x in settings_of(type(part))}


def parsed(group, line):
    """The parameters that a command receives."""
    name, *arguments = line.split()
    parent = group.make_context("program", [name])
    name, command, _ = group.resolve_command(parent, [name])
    return command.make_context(name, arguments, parent=parent).params


@pytest.fixture
def file(tmp_path):
    def write(text, encoding="utf-8"):
        (tmp_path / "a.toml").write_text(text, encoding=encoding, newline="\r\n")
        return tmp_path / "a.toml"

    return write


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_configuration_file_accepts_the_usual_forms(file, encoding):
    text = """[run]
        total_global_steps = 1e4
        heartbeat_timeout_s = "30s"
        grace = "No"
        quorum = "2"
        replication = "off"
        codec_up = "BF16+zstd"
        [fleet]
        data = "Some File.jsonl"
        tracker = "TensorBoard, WandB"
        [synchronizer]
        address = "127.0.0.1:0"
    """
    assert resolved(file=file(text, encoding)) == resolved() | {
        "total_global_steps": 10_000,
        "heartbeat_timeout_s": 30.0,
        "grace": False,
        "quorum": 2,
        "replication": "off",
        "codec_up": "bf16+zstd",
        "data": ("Some File.jsonl",),
        "tracker": ("tensorboard", "wandb"),
    }


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[run]\ngrace = False", "line 2, column 9); write UTF-8"),
        ("[run]\npush_timeout_s = 30s\n", 'wait_s = "30s"'),
        ("num_learners = 2", "num_learners belongs under [run]"),
        ("[run]\npace = 1", "pace belongs under [fleet] or [learner]"),
        ("[run]\nquorum = 1\nQuorum = 2", "did you mean quorum?"),
        ('[run]\npush_timeout_s = "3 weeks"', "a duration such as 200ms"),
        ('[run]\npush_timeout_s = "1m30s"', "a duration such as 200ms or 5min"),
        ('[run]\ntotal_tokens = "5m"', "one of k, M, B, T"),
        ("[synchroniser]", "did you mean synchronizer?"),
    ],
)
def test_a_mistake_in_a_file_is_named_with_its_remedy(file, text, says):
    with pytest.raises(UsageError, match=re.escape(says)):
        resolved(file=file(text))


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le"])
def test_a_file_in_another_encoding_is_refused_with_the_remedy(file, encoding):
    with pytest.raises(UsageError, match="save it as UTF-8"):
        resolved(file=file("# café\n[run]", encoding))


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("grace", "false ", False),
        ("codec_up", " INT8", "int8"),
        ("inner_optimizer", "Muon", "muon"),
        ("preset", "MoE_Tiny", "moe-tiny"),
        ("total_global_steps", "1e4", 10_000),
        ("seed", "9007199254740993", 9007199254740993),
        ("heartbeat_timeout_s", "1.5 min", 90.0),
        ("heartbeat_timeout_s", "2m", 120.0),
        ("pace", "700ms", 0.7),
        ("run_id", " My_Run ", "My_Run"),
    ],
)
def test_a_variable_accepts_the_usual_forms(name, text, value):
    found = resolved(environ={f"DILOCO_{name.upper()}": text})[name]
    assert (found, type(found)) == (value, type(value))


FOREIGN = {
    "DILOCO_PORT": "tcp://127.0.0.1:50051",
    "DILOCO_PORT_50051_TCP_ADDR": "127.0.0.1",
    "DILOCO_SERVICE_HOST": "127.0.0.1",
    "DILOCO_SYNCHRONIZER_PORT": "tcp://127.0.0.1:50051",
    "DILOCO_REDIS_SERVICE_PORT_TLS": "6379",
    "DILOCO_QUORUM": "",
    "DILOCO_TOTAL_GLOBAL_STEPS": " ",
    "DILOCO_THREADS": "",
    "DILOCO_MAX_TOKENS": "5",
}


def test_service_links_empty_variables_and_those_of_other_programs_change_nothing():
    assert resolved(environ=FOREIGN | {"DILOCO_TLS_CA": "ca.crt"}) == resolved()
    for cls in (ServerSettings, LearnerSettings):
        assert load_settings(cls, flags={}, environ=FOREIGN | {"DILOCO_PRESET": "x"}).value == cls()
    assert resolved(environ={"DILOCO_PORT": "50051"})["port"] == 50051


@pytest.mark.parametrize(
    ("typo", "meant"), [("QUOROM", "QUORUM"), ("quorum", "QUORUM"), ("TLS_CRT", "TLS_CERT")]
)
def test_a_typo_in_a_variable_gets_its_hint(typo, meant):
    with pytest.raises(UsageError, match=f"did you mean DILOCO_{meant}\\?"):
        resolved(environ={f"DILOCO_{typo}": "1"})


def test_addresses_may_have_spaces_or_be_a_list(file):
    path = file('[synchronizer]\npeers = ["127.0.0.1:1", " 127.0.0.1:2"]')
    flags = {"address": "127.0.0.1:3 "}
    found = load_settings(
        ServerSettings, flags=flags, environ={}, file=path, section="synchronizer"
    )
    assert (found.value.address, found.value.peers) == ("127.0.0.1:3", "127.0.0.1:1,127.0.0.1:2")
    assert parsed(diloco, "status --address 127.0.0.1:3,")["address"] == "127.0.0.1:3"
    with pytest.raises(UsageError, match="expected host:port"):
        load_settings(ServerSettings, flags={"address": "https://127.0.0.1:3"}, environ={})


def test_flags_accept_the_usual_forms():
    line = "run --data a b --global-steps 1e4 --pace 200ms --data=c d --log-format json"
    flags = parsed(diloco, line)
    assert (flags["data"], flags["log_format"]) == (("a", "b", "c", "d"), "json")
    assert (resolved(flags)["total_global_steps"], resolved(flags)["pace"]) == (10_000, 0.2)
    assert parsed(diloco, "run --data a -- python b --data c d")["command"][-2:] == ("c", "d")
    assert parsed(diloco, "snapshot --timeout 5min")["timeout_s"] == 300.0
    with pytest.raises(click.BadParameter, match="not in the range"):
        parsed(diloco, "snapshot --timeout -1s")


def test_run_and_serve_accept_each_others_flags():
    names = {setting.name for setting in settings_of(RunSettings)}
    run, serve = (
        {flag: x.name for x in command.params if x.name in names for flag in x.opts}
        for command in (diloco.get_command(None, "run"), synchronizer.commands["serve"])
    )
    assert run == serve
    assert {"--learners", "--num-learners", "--global-steps", "--name", "--overlap"} <= run.keys()
    assert resolved(parsed(diloco, "run --overlap 3 --num-learners 2"))["overlap"] == 3


def test_version_is_also_a_flag():
    flag, command = (CliRunner().invoke(diloco, [x]).output for x in ("--version", "version"))
    assert flag == command
    assert flag.startswith("decoupled-diloco ")


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_scenario_accepts_the_usual_forms(file, encoding):
    plain = """duration_s = 30
        about = "Two faults."
        fleet = { learners = 2 }
        steady = { rounds_lost = 0 }
        faults = [
            { fault = "freeze", who = "random learner", at_s = [2], duration_s = 0.5 },
            { fault = "kill", who = "the leader", on = "mid_snapshot" },
        ]
    """
    typed = plain.replace("30", '"30s"').replace("[2]", '["2s"]').replace("0.5", '"500ms"')
    assert load_scenario(str(file(typed, encoding))) == load_scenario(str(file(plain)))


def test_a_list_in_utf16_is_refused_with_the_remedy(file):
    with pytest.raises(UsageError, match="save it as UTF-8"):
        DenyList(file("learner/a\n", "utf-16"))


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_tokens_and_lists_may_have_a_byte_order_mark(file, encoding):
    token = new_token()
    path = file(f"{token} \n", encoding)
    assert WatchedFiles([path], lambda read: read_token(read[0], path)).current() == token
    line = table_line(Role.LEARNER, "a", token).replace("learner", "Learner").replace("sha", "SHA")
    assert KnownTokens(file(line, encoding)).owner(token) == (Role.LEARNER, "a")
    with pytest.raises(DilocoError, match="PERMISSION_DENIED"):
        DenyList(file("LEARNER/a\n", encoding)).check(
            Identity(role=Role.LEARNER, name="a", proof=Proof.CERTIFICATE)
        )
