"""``diloco certs``: certificates and tokens for the processes of a fleet."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.identity import Role
from diloco_fleet.admin.certificates import CertificateFolder, Existing, Principal

F = TypeVar("F", bound=Callable[..., Any])

_NAME: Final = "Decoupled DiLoCo"
_AUTHORITY_DAYS: Final = 3650.0
_MOST_LEARNERS: Final = 10_000


def _folder_options(function: F) -> F:
    options = (
        click.option(
            "--dir", "root", type=click.Path(path_type=Path), default=Path("certs"),
            show_default=True, help="folder of the authority and of all that it issues",
        ),
        click.option("--keep", is_flag=True, help="leave what is there and still good"),
        click.option("--overwrite", is_flag=True, help="replace what is there"),
    )  # fmt: skip
    for option in reversed(options):
        function = option(function)
    return function


class _Days(click.FloatRange):
    """A number of days; a NaN, which is neither small nor large, is none."""

    def convert(
        self,
        value: Any,  # noqa: ANN401 # as click has it
        param: click.Parameter | None,
        ctx: click.Context | None,
    ) -> float:
        days: float = super().convert(value, param, ctx)
        if math.isnan(days):
            self.fail(f"{value!r} is no number of days", param, ctx)
        return days


def _days_option(default: float) -> Callable[[F], F]:
    return click.option(
        "--days", type=_Days(min=0.0, min_open=True, max=36500.0), default=default,
        show_default=True, help="how long it is valid",
    )  # fmt: skip


@click.group()
def command() -> None:
    """Make certificates and tokens for the processes of a fleet.

    For docker compose and machines of your own; on Kubernetes cert-manager does it. The key of the
    authority (authority/ca.key) belongs on no machine of the fleet: whoever has it can be anybody.
    """


@command.command("init")
@click.option("--name", default=_NAME, show_default=True, help="the authority's name")
@_days_option(_AUTHORITY_DAYS)
@_folder_options
def init_command(name: str, days: float, root: Path, keep: bool, overwrite: bool) -> None:
    """Make the authority that signs all certificates."""
    if not 0 < len(name) <= 64:
        raise UsageError(Reason.CONFIG_INVALID, f"--name has {len(name)} characters; 1 to 64")
    folder = _open(root, keep=keep, overwrite=overwrite)
    is_new = folder.make_authority(name, days=days)
    done = "is made" if is_new else "is kept"
    click.echo(
        f"the authority {done} in {root / 'authority'}; keep ca.key off the fleet's machines"
    )


@command.command("issue")
@click.argument("who", nargs=-1, required=True, metavar="ROLE/NAME...")
@click.option(
    "--host", "hosts", multiple=True,
    help="DNS name or address by which a synchronizer is dialled, beside its name and localhost; "
    "again for each",
)  # fmt: skip
@click.option("--init", "makes_authority", is_flag=True, help="make the authority if there is none")
@_days_option(90.0)
@_folder_options
def issue_command(
    who: tuple[str, ...],
    hosts: tuple[str, ...],
    makes_authority: bool,
    days: float,
    root: Path,
    **existing: bool,
) -> None:
    """Issue a certificate for each ROLE/NAME.

    Roles: learner (NAME is its learner id), synchronizer, operator (who may drain, roll back, set
    the quorum), viewer (who only looks, such as the evaluator). Processes read their files again
    when they change: issuing anew needs no restart. --keep issues what is missing or has less than
    a third of its time left.
    """
    principals = [Principal.parse(text) for text in who]
    if makes_authority:
        _open(root, keep=True, overwrite=False).make_authority(_NAME, days=_AUTHORITY_DAYS)
    folder = _open(root, **existing)
    for principal in principals:
        is_new = folder.issue(principal, hosts, days=days)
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
    show_default=True,
    help="again for each",
)
@click.option(
    "--learners",
    multiple=True,
    metavar="PREFIX=N",
    default=("learner=3",),
    show_default=True,
    help="N learners PREFIX-0, PREFIX-1, ...; again for each prefix",
)
@click.option("--host", "hosts", multiple=True, help="as of `issue`, of every synchronizer")
@click.option(
    "--renew", is_flag=True,
    help="issue anew what is still good, too, with another password for Redis, which reads it when "
    "it starts; not the authority",
)  # fmt: skip
@_days_option(90.0)
@click.option(
    "--dir",
    "root",
    type=click.Path(path_type=Path),
    default=Path("certs"),
    show_default=True,
    help="folder of the authority and of all that it issues",
)
def fleet_command(
    synchronizers: tuple[str, ...],
    learners: tuple[str, ...],
    hosts: tuple[str, ...],
    days: float,
    root: Path,
    **existing: bool,
) -> None:
    """Issue all that a fleet on one machine needs, and leave what is still good.

    Authority, synchronizers, learners, Redis with its password, viewer/evaluator and
    operator/operator; and synchronizer/denied, the synchronizers' --denied-file, which names nobody
    yet. Run it again to renew, or with more learners.
    """
    who = [Principal(Role.SYNCHRONIZER, name) for name in synchronizers]
    who += [principal for text in learners for principal in _learners(text)]
    who += [Principal(Role.VIEWER, "evaluator"), Principal(Role.OPERATOR, "operator")]
    who = list(dict.fromkeys(who))
    _open(root, keep=True, overwrite=False).make_authority(_NAME, days=_AUTHORITY_DAYS)
    renew = existing["renew"]
    folder = _open(root, keep=not renew, overwrite=renew)
    made = [
        str(x) for x in who
        if folder.issue(x, hosts if x.role is Role.SYNCHRONIZER else (), days=days)
    ]  # fmt: skip
    made += ["redis"] if folder.issue_redis(days=days) else []
    folder.make_denied_file()
    click.echo(f"issued {', '.join(made) or 'nothing'}; {len(who) + 1 - len(made)} kept")


def _learners(text: str) -> list[Principal]:
    """Reads ``PREFIX=N``."""
    prefix, _, number = text.rpartition("=")
    if not prefix or not number.isdecimal() or not 0 <= int(number) <= _MOST_LEARNERS:
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"--learners is {text!r}; give PREFIX=N with N up to {_MOST_LEARNERS}, such as "
            "learner=3",
        )
    return [Principal.parse(f"{Role.LEARNER}/{prefix}-{index}") for index in range(int(number))]


@command.command("token")
@click.argument("who", nargs=-1, required=True, metavar="ROLE/NAME...")
@_folder_options
def token_command(who: tuple[str, ...], root: Path, keep: bool, overwrite: bool) -> None:
    """Make a bearer token for each ROLE/NAME, and print its line for --known-tokens.

    Tokens are the simple alternative where only synchronizers have certificates. What is printed
    are digests: append them to the table of the synchronizers.
    """
    folder = _open(root, keep=keep, overwrite=overwrite)
    for principal in [Principal.parse(text) for text in who]:
        line = folder.make_token(principal)
        if line is not None:
            click.echo(line, nl=False)


def _open(root: Path, *, keep: bool, overwrite: bool) -> CertificateFolder:
    if keep and overwrite:
        raise UsageError(Reason.CONFIG_CONFLICT, "give --keep or --overwrite, not both")
    existing = Existing.KEEP if keep else Existing.OVERWRITE if overwrite else Existing.REFUSE
    return CertificateFolder(root, existing, datetime.now(UTC))
