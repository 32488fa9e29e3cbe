"""``diloco certs``: certificates and tokens for the processes of a fleet."""

import json
import math
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from decoupled_diloco.config.flags import text_option
from decoupled_diloco.errors import conflict, invalid
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.security.certificates import AUTHORITY_DAYS, AUTHORITY_NAME
from decoupled_diloco.security.identity import Role, check_site
from diloco_fleet.admin.certificates import (
    CertificateFolder,
    Existing,
    Principal,
    datacenter_secrets,
    hub_secrets,
)

_MOST_LEARNERS: Final = 10_000


_dir_option: Final = click.option(
    "--dir", "root", type=click.Path(path_type=Path), default=Path("certs"),
    help="folder for the CA and everything it issues",
)  # fmt: skip

_run_option: Final = text_option(
    "--run-id",
    help="the only run that accepts the certificates [default: any]",
)


def _folder_options[F: Callable[..., Any]](function: F) -> F:
    keep = click.option("--keep", is_flag=True, help="keep existing files that are still valid")
    overwrite = click.option("--overwrite", is_flag=True, help="replace existing files")
    return _dir_option(keep(overwrite(function)))


def _refuse_nan(_ctx: click.Context, _param: click.Parameter, days: float) -> float:
    """NaN passes click's range check."""
    if math.isnan(days):
        raise click.BadParameter("'nan' is not a number of days")
    return days


def days_option[F: Callable[..., Any]](
    default: float, most: float | None = None
) -> Callable[[F], F]:
    """Returns the option ``--days``. Without a limit, the authority's validity is the limit."""
    return click.option(
        "--days", type=click.FloatRange(0.0, most, min_open=True), default=default,
        callback=_refuse_nan,
        help="validity period in days" + ("" if most else ", or inf for as long as the authority"),
    )  # fmt: skip


@click.group()
def command() -> None:
    """Create certificates and tokens for the processes of a fleet.

    Sites that use `diloco join` need none of this. It keeps the key of the certificate authority
    (authority/ca.key), which can issue a certificate for any identity, off the fleet's machines.
    """


@command.command("init")
@click.option("--name", default=AUTHORITY_NAME, help="name of the CA")
@days_option(AUTHORITY_DAYS, most=36500.0)
@_folder_options
def init_command(name: str, days: float, root: Path, keep: bool, overwrite: bool) -> None:
    """Create the certificate authority (CA)."""
    if not 0 < len(name) <= 64:
        raise invalid(f"--name has {len(name)} characters; use 1 to 64")
    is_new = _open(root, keep=keep, overwrite=overwrite).make_authority(name, days=days)
    done = "created" if is_new else "kept"
    click.echo(
        f"{done} the authority in {root / 'authority'}; keep ca.key off the fleet's machines"
    )


@command.command("issue")
@click.argument("identities", nargs=-1, required=True, metavar="ROLE/NAME...")
@click.option(
    "--host", "hosts", multiple=True,
    help="DNS name or address at which a synchronizer or relay is reached, besides its name and "
    "localhost; repeatable",
)  # fmt: skip
@click.option("--init", "makes_authority", is_flag=True, help="create the CA if there is none")
@_run_option
@days_option(math.inf)
@_folder_options
def issue_command(
    identities: tuple[str, ...],
    hosts: tuple[str, ...],
    *,
    makes_authority: bool,
    run_id: str,
    days: float,
    root: Path,
    **existing: bool,
) -> None:
    """Issue a certificate for each ROLE/NAME.

    The roles are learner (NAME is the learner id), synchronizer, relay (NAME is its site), operator
    (may drain, roll back and set the quorum) and viewer (read-only, such as the evaluator).
    Processes reload changed files, so a new certificate needs no restart. --keep issues only
    certificates that are missing or have less than a third of their validity left, and keeps their
    hosts. --overwrite names only the hosts that you give.
    """
    principals = [Principal.parse(text) for text in identities]
    if makes_authority:
        _open(root, keep=True, overwrite=False).make_authority(AUTHORITY_NAME, days=AUTHORITY_DAYS)
    folder = _open(root, **existing)
    for principal in principals:
        is_new = folder.issue(principal, hosts, days=days, run_id=run_id)
        until = folder.not_after(principal)
        done = "issued" if is_new else "kept"
        click.echo(f"{principal}: {done}, valid until {until:%Y-%m-%d %H:%M} UTC")


@command.command("fleet")
@click.option(
    "--synchronizer",
    "synchronizers",
    multiple=True,
    metavar="NAME",
    default=("synchronizer", "standby"),
    help="name of a synchronizer; repeatable",
)
@click.option(
    "--learners",
    multiple=True,
    metavar="PREFIX=N",
    default=("learner=3",),
    help="N learners PREFIX-0, PREFIX-1, ...; repeatable",
)
@click.option(
    "--relays", multiple=True, metavar="SITE=N",
    help="one certificate for a site's N relays, at the hosts relay-SITE and relay-SITE-0, "
    "relay-SITE-1, ...; repeatable",
)  # fmt: skip
@click.option(
    "--shards", "num_shards", type=click.IntRange(min=1, max=MAX_SHARDS), default=1, metavar="N",
    help="one certificate NAME-shard for the N shards of each synchronizer, at the hosts "
    "NAME-shard-0, NAME-shard-1, ... and at each --host",
)  # fmt: skip
@click.option("--host", "hosts", multiple=True, help="extra host of every synchronizer; repeatable")
@click.option("--redis-host", "redis_hosts", multiple=True, help="extra host of Redis; repeatable")
@click.option(
    "--renew", is_flag=True,
    help="also reissue valid certificates, except the CA, and change the Redis password, which "
    "Redis reads only at startup",
)  # fmt: skip
@_run_option
@days_option(math.inf)
@_dir_option
def fleet_command(
    synchronizers: tuple[str, ...],
    learners: tuple[str, ...],
    hosts: tuple[str, ...],
    *,
    relays: tuple[str, ...],
    num_shards: int,
    redis_hosts: tuple[str, ...],
    run_id: str,
    days: float,
    root: Path,
    renew: bool,
) -> None:
    """Issue all credentials for a fleet on one machine, keeping the valid ones.

    Creates the CA, the Redis password, and certificates for the synchronizers, shards, relays and
    learners, Redis, viewer/evaluator and operator/operator. Also creates synchronizer/denied and,
    with relays, relay/denied, which are empty deny lists for --denied-file. Run it again to renew
    certificates or to add learners. Hosts are kept, unless --renew comes with other hosts.
    """
    servers = {Principal(Role.SYNCHRONIZER, name): hosts for name in synchronizers}
    if num_shards > 1:
        servers.update(_shards(name, num_shards, hosts) for name in synchronizers)
    servers.update(map(_relays, relays))
    clients = [principal for text in learners for principal in _learners(text)]
    clients += [Principal(Role.VIEWER, "evaluator"), Principal(Role.OPERATOR, "operator")]
    principals = list(dict.fromkeys([*servers, *clients]))
    _open(root, keep=True, overwrite=False).make_authority(AUTHORITY_NAME, days=AUTHORITY_DAYS)
    folder = _open(root, keep=not renew, overwrite=renew)
    if renew and not hosts:
        servers = {x: (*own, *folder.hosts_of(str(x))) for x, own in servers.items()}
    redis_hosts = redis_hosts or folder.hosts_of("redis")
    issue = partial(folder.issue, days=days, run_id=run_id)
    made = [str(x) for x in principals if issue(x, servers.get(x, ()))]
    made += ["redis"] if folder.issue_redis(redis_hosts, days=days) else []
    for role in {x.role for x in servers}:
        folder.make_denied_file(role)
    num_kept = len(principals) + 1 - len(made)
    click.echo(f"issued {', '.join(made) or 'nothing'}; {num_kept} kept from before, in {root}")


def _learners(text: str) -> list[Principal]:
    """Reads ``PREFIX=N``."""
    prefix, count = _counted(text, "--learners", "PREFIX", _MOST_LEARNERS, "learner=3")
    return [Principal.parse(f"{Role.LEARNER}/{prefix}-{index}") for index in range(count)]


def _shards(
    synchronizer: str, count: int, hosts: tuple[str, ...]
) -> tuple[Principal, tuple[str, ...]]:
    """The hosts are the names of the shards in the chart, with its router and without."""
    name = f"{synchronizer}-shard"
    pods = [f"{name}-{index}" for index in range(count)]
    return Principal(Role.SYNCHRONIZER, name), (*pods, *(f"{x}.{name}" for x in pods), *hosts)


def _relays(text: str) -> tuple[Principal, tuple[str, ...]]:
    """Reads ``SITE=N``. The hosts are the names of the relays in Compose and in the chart."""
    site, count = _counted(text, "--relays", "SITE", MAX_SHARDS, "dc-a=1")
    name = f"relay-{check_site(site)}"
    return Principal(Role.RELAY, site), (name, *(f"{name}-{index}" for index in range(count)))


def _counted(text: str, flag: str, noun: str, most: int, example: str) -> tuple[str, int]:
    name, _, number = text.rpartition("=")
    if not name or not number.isdecimal() or int(number) > most:
        raise invalid(f"{flag} is {text!r}; give {noun}=N with N up to {most}, such as {example}")
    return name, int(number)


@command.command("secrets")
@click.option(
    "--learners", "datacenter", metavar="PREFIX",
    help="print the Secrets of the learners PREFIX-0, PREFIX-1, ... and of relay/PREFIX, if that "
    "is issued, instead of the hub's",
)  # fmt: skip
@_dir_option
def secrets_command(datacenter: str | None, root: Path) -> None:
    """Print issued certificates and their keys as Kubernetes Secrets for the Helm chart.

    Pipe the output into `kubectl apply --server-side -f -`. The keys of the CA and of operators are
    never included.
    """
    items = hub_secrets(root) if datacenter is None else datacenter_secrets(root, datacenter)
    click.echo(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}, indent=2))


@command.command("token")
@click.argument("identities", nargs=-1, required=True, metavar="ROLE/NAME...")
@_folder_options
def token_command(identities: tuple[str, ...], root: Path, keep: bool, overwrite: bool) -> None:
    """Create a bearer token for each ROLE/NAME and print its line for --known-tokens.

    With tokens, only the synchronizers and relays need certificates. The printed lines contain
    digests, not the tokens. Append them to the --known-tokens file of each of those.
    """
    folder = _open(root, keep=keep, overwrite=overwrite)
    for principal in [Principal.parse(text) for text in identities]:
        if line := folder.make_token(principal):
            click.echo(line, nl=False)


def _open(root: Path, *, keep: bool, overwrite: bool) -> CertificateFolder:
    if keep and overwrite:
        raise conflict("give --keep or --overwrite, not both")
    existing = Existing.KEEP if keep else Existing.OVERWRITE if overwrite else Existing.REFUSE
    return CertificateFolder(root, existing, datetime.now(UTC))
