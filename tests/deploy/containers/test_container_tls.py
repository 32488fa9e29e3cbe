"""A fleet with certificates: it trains, renews them at work, and keeps strangers out."""

import re
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from diloco_fleet.cli import diloco
from tests.deploy.containers.compose_fleet import (
    CERTS,
    ComposeFleet,
    health,
    inspect,
    require_containers,
    run,
    wait_for,
)
from tests.deploy.containers.conftest import SETTINGS

require_containers()

STRIKES = """
about = "A learner is killed where everybody has a certificate."
duration_s = 6
[steady]
rounds_lost = 0
crashes = 0
[[faults]]
fault = "kill"
who = "random learner"
at_s = [1]
recovery_s = 60
"""


class TlsFleet(ComposeFleet):
    """A fleet whose metrics and incarnations are read."""

    def metric(self, name: str, **labels: str) -> float | None:
        """A value that the first synchronizer exports."""
        return _value(self.page("/metrics"), name, labels)

    def learner_metric(self, service: str, name: str, **labels: str) -> float | None:
        """A value that the first learner of a service exports."""
        read = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:8080/metrics').read()"
        said = self.compose("exec", "-T", service, "python", "-c", f"{read}.decode())")
        return _value(said, name, labels)

    def lives(self) -> dict[str, Any]:
        """The incarnation of every learner."""
        return {name: known["incarnation"] for name, known in self.learners("live").items()}


def _value(text: str, name: str, labels: dict[str, str]) -> float | None:
    for line in re.findall(rf"(?m)^{name}\b.*$", text):
        if all(f'{label}="{value}"' in line for label, value in labels.items()):
            return float(line.rpartition(" ")[2])
    return None


@pytest.fixture(scope="module")
def secured() -> TlsFleet:
    """A fleet of its own in the place of the one before."""
    fleet = TlsFleet(**SETTINGS, MAX_LEARNERS=3)
    fleet.compose("down", "--volumes", "--remove-orphans", "--timeout", "5")
    fleet.compose("up", "--detach", "--no-build", "--quiet-pull")
    return fleet


def test_it_trains_and_learner_ids_come_from_certificates(secured: TlsFleet) -> None:
    names = {"learner-a-0", "learner-a-1", "learner-b-0"}
    wait_for(lambda: set(secured.learners("live")) == names, "three live learners")
    secured.wait_whole()
    secured.rises()
    secured.diloco("quorum", "set", "1")
    for certificate in ("own", "authority"):
        name = "certificate_expiry_timestamp_seconds"
        assert secured.metric(f"diloco_{name}", certificate=certificate)
        assert secured.learner_metric(
            "learner-b", f"diloco_learner_{name}", certificate=certificate
        )
    assert secured.metric("diloco_lease_keeper_up") == 1, "Redis is used"


def test_redis_takes_no_command_without_a_password_and_no_plaintext(secured: TlsFleet) -> None:
    redis = secured.container("redis")
    tls = "--tls --cacert ca.crt --cert tls.crt --key tls.key"
    hangs_up = "(Connection reset|I/O error|Server closed)"
    for flags, words in (
        ("", hangs_up),
        (tls, "NOAUTH"),
        (f"{tls} --user synchronizer --pass wrong", "WRONGPASS"),
        (f"{tls} --user admin --pass wrong", "WRONGPASS"),
        (f"{tls} --user default --pass wrong", "WRONGPASS"),
        ("--tls --cacert ca.crt", f"certificate required|{hangs_up}"),
    ):
        script = f"cd {CERTS}/redis; PATH=${{PATH#*:}} redis-cli {flags} KEYS '*' 2>&1 || true"
        assert re.search(words, run("docker", "exec", redis, "sh", "-c", script)), flags


def test_all_certificates_rotate_during_training_without_a_disconnect(secured: TlsFleet) -> None:
    secured.wait_whole()
    lives, started = secured.lives(), {x: inspect(x)["State"]["StartedAt"] for x in _ours(secured)}
    name = "certificate_not_before_timestamp_seconds"
    before = secured.metric(f"diloco_{name}", certificate="own") or 0.0
    totals = _totals(secured)
    since = run("date", "--utc", "+%FT%TZ").strip()
    secured.compose("run", "--rm", "--no-deps", "-T", "certs", "--renew")
    wait_for(
        lambda: (secured.metric(f"diloco_{name}", certificate="own") or 0.0) > before,
        "the synchronizer has read its own",
    )
    for service in ("learner", "learner-b"):
        wait_for(
            lambda s=service: (
                (secured.learner_metric(s, f"diloco_learner_{name}", certificate="own") or 0.0)
                > before
            ),
            f"{service} has read its own",
        )
    redis = secured.container("redis")
    wait_for(lambda: inspect(redis)["RestartCount"] == 1, "Redis was started with its own")
    wait_for(lambda: health(redis) == "healthy", "Redis is well")
    secured.rises(20)
    after = _totals(secured)
    contributions, live = (after[x] - totals[x] for x in ("contributions", "live"))
    assert contributions / live > 0.9, "participation"
    assert secured.lives() == lives
    assert {x: inspect(x)["State"]["StartedAt"] for x in _ours(secured)} == started
    logs = secured.compose("logs", "--since", since, "--no-color")
    assert "offline" not in logs, "no stream was cut"
    assert not re.findall(r"\bJoin by\b", logs), "nobody joined again"


def _ours(fleet: TlsFleet) -> list[str]:
    """Containers that are not to stop."""
    return [*fleet.containers("learner"), *fleet.containers("synchronizer")]


def _totals(fleet: TlsFleet) -> dict[str, int]:
    totals = wait_for(fleet.status, "a status")["status"]["totals"]
    return {name: int(totals[name]) for name in ("rounds", "contributions", "live")}


def test_a_learner_of_another_authority_is_refused_and_the_fleet_goes_on(
    secured: TlsFleet, tmp_path: Path
) -> None:
    """It trusts the fleet's authority but presents a certificate from its own."""
    folder = tmp_path / "other"
    issued = CliRunner().invoke(
        diloco, ["certs", "fleet", "--dir", str(folder), "--learners", "learner-a=1"]
    )
    assert issued.exit_code == 0, issued.output
    certified = folder / "learner/learner-a-0"
    secured.compose("cp", f"certs:{CERTS}/authority/ca.crt", str(certified))
    (certified / "tls.key").chmod(0o644)
    known = set(secured.learners())
    stranger = secured.compose(
        *("run", "--detach", "--no-deps", "--volume", f"{folder}/learner:/other:ro"),
        *("--env", "DILOCO_TLS_POOL=/other/*", "learner"),
    ).split()[-1]
    try:
        refused = "TLS_FAILED.*not an authority in tls_ca"
        command = ("docker", "logs", stranger)
        wait_for(lambda: re.search(refused, _said(*command)), "it is refused")
        secured.rises()
        assert set(secured.learners()) == known
    finally:
        run("docker", "rm", "--force", "--volumes", stranger)


def _said(*command: str) -> str:
    return run("sh", "-c", '"$@" 2>&1', "sh", *command)


def test_faults_are_done_to_it_as_to_any_other(secured: TlsFleet, tmp_path: Path) -> None:
    scenario = tmp_path / "tls.toml"
    scenario.write_text(STRIKES)
    result = secured.strike(str(scenario), tmp_path / "result")
    assert result["verdict"] == "passed"
    assert result["rounds_lost"] == 0


def test_more_learners_take_the_certificates_that_are_left(secured: TlsFleet) -> None:
    up = ("up", "--detach", "--no-build", "--no-recreate", "--no-deps", "--scale", "learner=3")
    secured.compose(*up, "learner")
    wait_for(lambda: "learner-a-2" in secured.learners("live"), "a fourth learner")
    assert len(secured.learners("live")) == 4


def test_a_run_that_began_in_plaintext_keeps_its_learners(secured: TlsFleet) -> None:
    """Such a run has a pool of generated ids, under which its checkpoints and shards are stored."""
    secured.compose("down", "--volumes", "--timeout", "5")
    sites = {"learner-0a1b2c3a": "a", "learner-ffffffff": "a", "learner-12345678": "b"}
    script = "; ".join(f"mkdir -p {name}; printf {x} >{name}/site" for name, x in sites.items())
    pool = "/var/lib/diloco/run/learner-ids"
    shell = ("run", "--rm", "-T", "--entrypoint", "sh", "prepare", "-ec")
    secured.compose(*shell, f"mkdir {pool}; cd {pool}; {script}")
    secured.compose("up", "--detach", "--no-build", "--scale=evaluator=0")
    wait_for(lambda: len(secured.learners("live")) == len(sites), "three live learners")
    assert {name: x["site"] for name, x in secured.learners().items()} == sites
