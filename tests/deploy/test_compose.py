"""Static checks of compose/ and the Dockerfile. No container engine is needed."""

import fnmatch
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import click
import pytest
import yaml
from click.testing import CliRunner

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.loading import ENV_PREFIX
from decoupled_diloco.config.names import NAMES
from decoupled_diloco.errors import Reason
from decoupled_diloco.health import cli as diloco_health
from decoupled_diloco.security.certificates import load_certificate
from decoupled_diloco.security.settings import SecuritySettings
from decoupled_diloco.settings import RunSettings
from diloco_fleet.admin import compose_settings
from diloco_fleet.cli import diloco
from diloco_fleet.commands.relay import command as relay_command
from diloco_fleet.local.prepare import CORPUS_FLAGS
from diloco_fleet.local.settings import SECTIONS
from learner_client.cli import cli as diloco_learner
from learner_client.config.settings import EvaluatorSettings, LearnerSettings
from synchronizer_server.cli import cli as diloco_synchronizer
from synchronizer_server.settings import ServerSettings
from tests.support.messages import raises

ROOT = Path(__file__).resolve().parents[2]
FILES = ("compose", "observability", "chaos", "small-disks", "shards")
TEXTS = {path.stem: path.read_text() for path in (ROOT / "compose").glob("*.yaml")}
DOCKERFILE = (ROOT / "Dockerfile").read_text()
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
ROLE = "org.decoupled-diloco.role"
PROGRAMS = {
    "diloco": diloco,
    "diloco-health": diloco_health,
    "diloco-learner": diloco_learner,
    "diloco-synchronizer": diloco_synchronizer,
}
ENDS = {"prepare", "export", "generate", "certs", "operator"}
"""Services that end by themselves."""

Service = dict[str, Any]


def services(*names: str) -> dict[str, Service]:
    found: dict[str, Service] = {}
    for name in names or FILES:
        for service, values in yaml.safe_load(TEXTS[name])["services"].items():
            base = found.get(values.get("extends", {}).get("service", service), {})
            found[service] = {**base, **values}
            for key in {"environment", "depends_on"} & base.keys() & values.keys():
                found[service][key] = base[key] | values[key]
    return found


SERVICES = services()


def seconds(text: str) -> int:
    return int(text.removesuffix("s"))


def entrypoint(values: Service) -> list[str]:
    """The entry point and command of one of our services."""
    default = "diloco-synchronizer" if "/synchronizer:" in values["image"] else "diloco-learner"
    command = values.get("command", [])
    words = re.findall(r"--[\w-]+", command) if isinstance(command, str) else command
    return [*values.get("entrypoint", [default]), *words]


def check_command(line: list[str]) -> None:
    """Every flag of a command line exists."""
    words = [*line]
    group = PROGRAMS[words[0]]
    command = group.get_command(click.Context(group), words.pop(1))
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), words.pop(1))
    assert command is not None, words
    flags = {flag for parameter in command.params for flag in parameter.opts}
    for word in words[1:]:
        assert not word.startswith("--") or word.partition("=")[0] in flags, word


@pytest.mark.parametrize("name", SERVICES)
def test_every_service_is_hardened_and_declares_its_role(name: str) -> None:
    values = SERVICES[name]
    assert values["labels"][ROLE]
    assert values["read_only"] is True
    assert values["init"] is True
    assert values["cap_drop"] == ["ALL"]
    assert values["security_opt"] == ["no-new-privileges:true"]
    assert not {"privileged", "pid", "ipc", "devices"} & set(values)
    assert values.get("cap_add", []) == (["NET_ADMIN"] if name == "link" else [])


@pytest.mark.parametrize("name", SERVICES)
def test_long_running_services_are_health_checked_and_restarted(name: str) -> None:
    values = SERVICES[name]
    if name in ENDS:
        assert values["healthcheck"] == {"disable": True}
    else:
        assert values["restart"] in {"unless-stopped", "on-failure"}
        assert values["healthcheck"]["test"]
        for other, condition in values.get("depends_on", {}).items():
            ended = "completed_successfully"
            states = {"prepare": ended, "certs": ended, "standby": "started"}
            wanted = states.get(other, "healthy")
            assert condition == {"condition": f"service_{wanted}"}


def test_roles_are_those_that_faults_look_for() -> None:
    roles = {name: values["labels"][ROLE] for name, values in services("compose").items()}
    assert {name for name, role in roles.items() if role == "learner"} == {"learner", "learner-b"}
    assert {name for name, role in roles.items() if role == "synchronizer"} == {
        "synchronizer",
        "standby",
    }
    assert (roles["redis"], roles["evaluator"]) == ("redis", "evaluator")


def test_a_synchronizer_has_more_time_to_stop_than_it_takes() -> None:
    for name in ("synchronizer", "standby"):
        assert seconds(SERVICES[name]["stop_grace_period"]) > 2 * ServerSettings().drain_s


def test_redis_is_on_the_network_of_the_synchronizers_alone() -> None:
    assert yaml.safe_load(TEXTS["compose"])["networks"]["hub"] == {"internal": True}
    on_hub = {name for name, values in SERVICES.items() if "hub" in values.get("networks", [])}
    assert SERVICES["redis"]["networks"] == ["hub"]
    assert on_hub == {"redis", "synchronizer", "standby"}


def test_prometheus_scrapes_every_synchronizer_and_learner_and_nothing_that_is_not_there() -> None:
    path = ROOT / "compose" / "observability" / "prometheus.yml"
    targets: set[tuple[str, int]] = set()
    for job in yaml.safe_load(path.read_text())["scrape_configs"]:
        for static in job.get("static_configs", []):
            for name, _, port in (target.partition(":") for target in static["targets"]):
                targets.add((name, int(port)))
        for found in job.get("dns_sd_configs", []):
            targets |= {(name, found["port"]) for name in found["names"]}
    exporting = {
        (name, int(address.rpartition(":")[2]))
        for name, values in services("compose").items()
        for address in (
            values.get("environment", {}).get("DILOCO_HTTP_ADDRESS"),
            *(word for word in values.get("command", []) if word.startswith("--metrics-address=")),
        )
        if address
    }
    assert targets == exporting
    assert {SERVICES[name]["labels"][ROLE] for name, _ in targets} == {"synchronizer", "learner"}
    for name, _ in targets:
        assert set(SERVICES[name]["networks"]) & set(SERVICES["prometheus"]["networks"]), name


def test_a_learner_may_load_the_kernels_that_it_compiles() -> None:
    learners = [x for x in SERVICES.values() if x["labels"][ROLE] == "learner"]
    assert {mount for x in learners for mount in x["tmpfs"]} == {"/tmp:exec"}


def test_small_disks_take_the_place_of_the_stores() -> None:
    for values in services("small-disks").values():
        [disk] = values["tmpfs"]
        target, _, options = disk.partition(":")
        assert target == values["environment"]["DILOCO_STORE"]
        assert "size=${STORE_SIZE:-256m}" in options
        owner = dict(option.partition("=")[::2] for option in options.split(","))
        assert f"\nUSER {owner['uid']}:{owner['gid']}\n" in DOCKERFILE, "its user writes to it"
    assert set(services("small-disks")) == {"synchronizer", "standby"}


def test_each_synchronizer_has_shards_of_its_own_and_each_shard_a_volume() -> None:
    found = services("compose", "shards")
    shards = {name: values for name, values in found.items() if values["labels"][ROLE] == "shard"}
    for name in ("synchronizer", "standby"):
        own = [x for x in shards if shards[x]["labels"]["org.decoupled-diloco.shard-of"] == name]
        addresses = found[name]["environment"]["DILOCO_SHARD_ADDRESSES"]
        assert ServerSettings(shard_addresses=addresses).shards == tuple(f"{x}:50051" for x in own)
        assert 2 * len(own) == len(shards)
        assert set(own) <= set(found[name]["depends_on"]), "it stops before its shards"
    for name, values in shards.items():
        assert values["volumes"][0] == f"{name}:{values['environment']['DILOCO_STORE']}"
        assert name in yaml.safe_load(TEXTS["shards"])["volumes"]
        for reader in ("learner", "learner-b", "evaluator"):
            assert set(found[reader]["networks"]) <= set(values["networks"])


@pytest.mark.parametrize(("site", "learners"), [("a", "learner"), ("b", "learner-b")])
def test_a_profile_gives_a_datacenter_its_relay(site: str, learners: str) -> None:
    name = f"relay-{site}"
    relay, learner = SERVICES[name], SERVICES[learners]
    flags = relay_command.make_context("relay", entrypoint(relay)[2:]).params
    assert relay["profiles"] == [name]
    assert flags["site"] == learner["environment"]["DILOCO_SITE"] == site
    assert flags["advertise"] == flags["address"].replace("0.0.0.0", name)
    assert relay["networks"] == learner["networks"]
    assert relay["labels"] == learner["labels"] | {ROLE: "relay"}


CERTS = "/var/lib/diloco/certs/"


def certs_of(values: Service, kind: str = "tls") -> str:
    """The folder of a service's certificate and key, below that of all of them."""
    flags = dict(word.partition("=")[::2] for word in values.get("command", []))
    (folder,) = {
        (
            flags.get(f"--{kind}-{part}") or values["environment"][f"DILOCO_{kind}_{part}".upper()]
        ).removesuffix(file)
        for part, file in (("cert", "/tls.crt"), ("key", "/tls.key"))
    }
    return folder.removeprefix(CERTS)


@pytest.mark.parametrize("files", [["compose"], ["compose", "shards"]])
def test_every_service_has_its_own_certificate(tmp_path: Path, files: list[str]) -> None:
    """Every service mounts what `certs` issues, and none uses plaintext."""
    certs = services(*files)["certs"]
    script = certs["entrypoint"][2].replace("$$", "$")
    [line] = re.findall(r"(?m)^diloco certs fleet ((?:.*\\\n)*.*)", script)
    variables = {"MAX_LEARNERS": "2", **certs["environment"]}
    words = subprocess.check_output(["/bin/sh", "-c", f"echo {line}"], env=variables, text=True)
    done = CliRunner().invoke(diloco, ["certs", "fleet", *words.split(), f"--dir={tmp_path}"])
    assert done.exit_code == 0, done.output
    issued = {str(x.parent.relative_to(tmp_path)) for x in tmp_path.rglob("tls.crt")}
    used = {"redis"}
    for name, values in services(*files).items():
        environment = values.get("environment", {})
        assert "DILOCO_INSECURE" not in environment, name
        if name == "redis" or values.get("network_mode") == "none":
            continue
        pool = environment.get("DILOCO_TLS_POOL", "").removeprefix(CERTS)
        folder = pool or certs_of(values)
        found = {x for x in issued if fnmatch.fnmatchcase(x, folder)}
        assert len(found) == (2 if pool else 1), name
        assert found - used or name == "export", name
        used |= found
        role = folder.partition("/")[0]
        roles = [role, "operator"] if values["labels"][ROLE] == "synchronizer" else [role]
        mounted = [x for x in values["volumes"] if CERTS in x]
        assert mounted == [f"{x}-certs:{CERTS}{x}:ro" for x in roles], name
        assert "certs" in values["depends_on"], name
        # Synchronizers are dialled by the name of their service, which stands in the certificate.
        if role == "synchronizer":
            assert folder == f"synchronizer/{name}"
            assert "shard" in name or certs_of(values, "redis") == folder
        if role == "relay":
            certificate = load_certificate((tmp_path / folder / "tls.crt").read_bytes(), name)
            assert name in certificate.hosts
            assert f"--site={folder.removeprefix('relay/')}" in SERVICES[name]["command"]
            assert (tmp_path / environment["DILOCO_DENIED_FILE"].removeprefix(CERTS)).exists()
    assert used == issued
    for volume in certs["volumes"]:
        assert volume.split(":")[1] in DOCKERFILE, "its user writes there"


def test_redis_knows_the_synchronizers_alone() -> None:
    lines = (ROOT / "compose/redis/users.acl").read_text().splitlines()
    users = [line.split() for line in lines if not line.startswith("#")]
    assert users[0] == ["user", "default", "off", "~*", "+@all"], "no way in; see its comment"
    assert [user[1] for user in users[1:]] == ["synchronizer"]
    assert "#PASSWORD_SHA256" in users[1]
    script = (ROOT / "compose/redis/start-redis").read_text()
    closed = {"port 0", "tls-auth-clients yes", "aclfile /tmp/users.acl"}
    durable = {"appendonly yes", "appendfsync always"}
    assert closed | durable <= {line.strip() for line in script.splitlines()}
    (group,) = set(re.findall(r"(?m)^USER \d+:(\d+)$", DOCKERFILE))
    assert SERVICES["redis"]["group_add"] == [group]
    for name in ("synchronizer", "standby"):
        environment = SERVICES[name]["environment"]
        assert environment["DILOCO_REDIS"] == "rediss://synchronizer@redis:6379"
        assert environment["DILOCO_REDIS_PASSWORD_FILE"] == f"{CERTS}synchronizer/redis-password"


def test_no_node_of_three_holds_two_of_a_kind_and_all_keep_their_state() -> None:
    overlay = yaml.safe_load(TEXTS["three-nodes"])["services"]
    nodes: dict[str, list[str]] = {}
    sentinels = []
    for name, values in overlay.items():
        if name == "certs":
            continue
        base = services("compose").get(name, {})
        merged, labels = base | values, base.get("labels", {}) | values["labels"]
        kind = labels[ROLE].removesuffix("-replica")
        nodes.setdefault(kind, []).append(labels["org.decoupled-diloco.node"])
        if kind != "synchronizer":
            assert merged["volumes"] == [f"{name}:/data", f"redis-certs:{CERTS}redis:ro"]
            assert list(merged["networks"]) == ["hub"]
            for key in ("image", "user", "read_only", "cap_drop", "security_opt", "restart"):
                assert merged[key] == services("compose")["redis"][key], (name, key)
            address = merged["networks"]["hub"]["ipv4_address"]
            assert address in overlay["certs"]["environment"]["REDIS_HOSTS"].split()
        if kind == "sentinel":
            sentinels.append(address)
    three = ["0", "1", "2"]
    assert nodes == {"synchronizer": ["0", "1"], "redis": three, "sentinel": three}
    for name in ("synchronizer", "standby"):
        address = overlay[name]["environment"]["DILOCO_REDIS"]
        assert address == f"rediss+sentinel://synchronizer@{','.join(sentinels)}/diloco"


def test_ports_are_published_on_loopback_alone() -> None:
    ports = [port for values in SERVICES.values() for port in values.get("ports", [])]
    assert ports
    assert all(port.startswith("127.0.0.1:") for port in ports)


@pytest.mark.parametrize("name", SERVICES)
def test_commands_and_checks_exist(name: str) -> None:
    values = SERVICES[name]
    if "decoupled-diloco/" in values["image"] and name not in {"link", "certs"}:
        words = entrypoint(values)
        # `run --rm generate --prompt ...` adds to it.
        check_command(words)
    test = values["healthcheck"].get("test", [])
    if test[1:2] == ["diloco-health"]:
        check_command(test[1:])


def test_the_commands_of_the_dockerfile_exist() -> None:
    lines = DOCKERFILE.replace("\\\n", " ")
    found = [
        re.findall(r'"([^"]+)"', line)
        for line in re.findall(r"(?m)^(?:HEALTHCHECK.*?|)\s*(?:CMD|ENTRYPOINT) (\[.*\])$", lines)
    ]
    entries = [words for words in found if len(words) == 1]
    assert entries == [["diloco-synchronizer"], ["diloco-learner"]]
    checks = [words for words in found if words[0] == "diloco-health"]
    assert len(checks) == 2
    for words in checks:
        check_command(words)
    check_command(["diloco-synchronizer", *next(x for x in found if x[0] == "serve")])
    check_command(["diloco-learner", *next(x for x in found if x[0] == "train")])


def test_variables_are_settings_of_the_process_that_gets_them() -> None:
    known = {
        "prepare": [s for cls in SECTIONS.values() for s in settings_of(cls)],
        "synchronizer": [*settings_of(RunSettings), *settings_of(ServerSettings)],
        "standby": [*settings_of(RunSettings), *settings_of(ServerSettings)],
        "shard": [*settings_of(ServerSettings)],
        "learner": [*settings_of(LearnerSettings)],
        "evaluator": [*settings_of(EvaluatorSettings)],
        "operator": [*settings_of(SecuritySettings)],
        "relay": relay_command.params,
    }
    for file in FILES:
        for name, values in services(file).items():
            role = {"export": "evaluator"}.get(name, "learner" if "learner" in name else name)
            role = next((x for x in ("shard", "relay") if x in name), role)
            given = {x for x in values.get("environment", {}) if x.startswith(ENV_PREFIX)}
            assert given <= {ENV_PREFIX + s.name.upper() for s in known.get(role, [])}, name


def test_the_example_names_every_variable_and_its_default() -> None:
    example = (ROOT / "compose" / ".env.example").read_text()
    named = dict(re.findall(r"(?m)^#([A-Z_]+)=(.*)$", example))
    used = {
        variable: default
        for text in TEXTS.values()
        for variable, default in re.findall(r"\$\{([A-Z_]+):-([^}]*)\}", text)
    }
    passed = {x for x, value in SERVICES["prepare"]["environment"].items() if value is None}
    # `diloco init` sets the first two. The others give way to variables that the example names.
    for variable in ("CLONE", "SETTINGS_FILE", "DILOCO_DATA"):
        del used[variable]
    assert set(named) == set(used) | passed
    assert {x for x in named if not x.startswith(ENV_PREFIX)} == {
        *compose_settings.OWN,
        "OMP_NUM_THREADS",
    }
    unset = {"DATA_DIR", "LEARNER_COMMAND", "LEARNER_IMAGE"}
    differing = {k: v for k, v in used.items() if k not in unset and named[k] != v}
    assert not differing
    defaults = {
        s.name: s.default for name in ("run", "trainer") for s in settings_of(SECTIONS[name])
    }
    for variable in passed - {"DILOCO_TOTAL_GLOBAL_STEPS", "DILOCO_EPOCHS"}:
        assert named[variable] == str(defaults[variable.removeprefix(ENV_PREFIX).lower()])


def test_every_setting_reaches_its_program_or_is_refused() -> None:
    """A flag or a variable of a service would silently override the settings file."""
    readers = {
        "synchronizer": [RunSettings, ServerSettings],
        "shard-0": [ServerSettings],
        "learner": [LearnerSettings],
        "evaluator": [EvaluatorSettings],
    }
    taken = {*NAMES["trainer"], *CORPUS_FLAGS}
    overridden = set()
    for name, classes in readers.items():
        values = services("compose", "shards")[name]
        assert values["env_file"] == SERVICES["prepare"]["env_file"]
        taken |= {x.name for cls in classes for x in settings_of(cls)}
        flags = (word.removeprefix("--").partition("=")[::2] for word in values["command"])
        given = {ENV_PREFIX + flag.replace("-", "_").upper(): x for flag, x in flags if x}
        given |= {k: x for k, x in values["environment"].items() if x is not None}
        overridden |= {k for k, x in given.items() if f"${{{k}:-" not in x}
    for name in {x for section in NAMES.keys() - {"model"} for x in NAMES[section]}:
        variable = ENV_PREFIX + name.upper()
        if name not in taken or variable in overridden:
            with raises(Reason.CONFIG_CONFLICT, variable, "remove it"):
                compose_settings.check_compose_variables({variable: "1"})


@pytest.mark.parametrize(
    ("wrong", "right"),
    [("DILOCO_TOTAL_TOKEN", "DILOCO_TOTAL_TOKENS"), ("LEARNER_COMAND", "LEARNER_COMMAND")],
)
def test_prepare_refuses_a_mistyped_variable(tmp_path: Path, wrong: str, right: str) -> None:
    words = ["prepare", f"--run-dir={tmp_path}/run", *SERVICES["prepare"]["command"]]
    meant = {"DILOCO_COMMAND": "python train.py", "DATASET_DIR": "/data", "SPACE": "1"}
    with raises(Reason.CONFIG_UNKNOWN_KEY, f"did you mean {right}?"):
        CliRunner().invoke(diloco, words, env=meant | {wrong: "20B"}, catch_exceptions=False)
    assert not list(tmp_path.iterdir())
    assert CliRunner().invoke(diloco, words, env=meant).exit_code == 0


def test_the_image_is_of_this_version_and_not_of_root() -> None:
    assert re.findall(r"(?m)^ARG VERSION=(.*)$", DOCKERFILE) == [PROJECT["version"]]
    assert re.findall(r"(?m)^USER (.*)$", DOCKERFILE) == ["10001:10001"] * 2


@pytest.mark.parametrize(
    ("image", "omitted"), [("learner", ()), ("synchronizer", ("matplotlib", "pyarrow", "torch"))]
)
def test_an_image_needs_the_dependencies_and_no_tools(image: str, omitted: tuple[str, ...]) -> None:
    script = ROOT / "scripts" / "image_requirements.py"
    done = subprocess.run(
        [sys.executable, script, image], check=True, capture_output=True, text=True
    )
    extras = PROJECT["optional-dependencies"]
    added = (x for name in ("fast", "parquet", "s3", "tokenizers") for x in extras[name])
    needed = [*PROJECT["dependencies"], *added]
    assert done.stdout.splitlines() == [x for x in needed if not x.startswith(omitted)]
    assert f"image_requirements.py {image} >" in DOCKERFILE


def test_an_image_is_made_of_what_the_dockerfile_copies_and_nothing_else() -> None:
    lines = (ROOT / ".dockerignore").read_text().splitlines()
    allowed = {line[1:] for line in lines if line.startswith("!")}
    copied = {
        source
        for sources in re.findall(r"(?m)^COPY (?!--from)(?:--chmod=\d+ )?(.*) \S+$", DOCKERFILE)
        for source in sources.split()
    }
    assert lines[1] == "*"
    assert allowed == copied | {"wheels"}
