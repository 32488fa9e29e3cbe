"""``diloco-health``: health checks for container engines and other supervisors.

It imports neither torch nor our protos: an engine runs it every few seconds.
"""

import time
from pathlib import Path
from typing import Final

import click

from decoupled_diloco.config.flags import ADDRESSES, CONTEXT_SETTINGS, SECONDS
from decoupled_diloco.config.loading import cli_errors
from decoupled_diloco.config.text_files import read_text
from decoupled_diloco.errors import EXIT_OK, DilocoError, Reason, conflict
from decoupled_diloco.telemetry.segments import end_of, read_range

_TAIL_BYTES: Final = 65536


@click.group(context_settings=CONTEXT_SETTINGS)
def cli() -> None:
    """Check the health of a Decoupled DiLoCo process: exit with 0, or print the problem."""


@cli.command()
@click.argument("address", type=ADDRESSES)
@click.option("--timeout", type=SECONDS, default=3.0, help="seconds to wait")
def serving(address: str, timeout: float) -> int:
    """Query the health service of the synchronizer at ADDRESS (host:port)."""
    check_serving(address, timeout_s=timeout)
    return EXIT_OK


@cli.command()
@click.argument("run_dir", type=click.Path(path_type=Path))
@click.option("--name", help="id of the learner, or evaluator")
@click.option(
    "--name-file", type=click.Path(path_type=Path), help="file with the id (--learner-id-file)"
)
@click.option("--max-age", type=SECONDS, default=0.0, help="seconds; 0 accepts any age")
@click.option(
    "--stepped", is_flag=True, help="a learner must also have finished a step since its start"
)
def writing(
    run_dir: Path, name: str | None, name_file: Path | None, max_age: float, *, stepped: bool
) -> int:
    """Check that a process writes metrics under RUN_DIR, as a learner does at every step."""
    if (name is None) == (name_file is None):
        raise conflict("give exactly one of --name and --name-file")
    if name_file is not None:
        try:
            name = read_text(name_file).strip()
        except ValueError as error:
            raise _unhealthy(f"{name_file} cannot be read yet ({error})") from error
    journal = run_dir / "metrics" / f"{name}.jsonl"
    try:
        age_s = time.time() - journal.stat().st_mtime
    except OSError as error:
        raise _unhealthy(f"{journal} cannot be read yet ({error.strerror})") from error
    if max_age and age_s > max_age:
        raise _unhealthy(f"{journal} was written {age_s:.0f} s ago, the limit is {max_age:.0f} s")
    if stepped and name != "evaluator":
        _check_stepped(journal)
    return EXIT_OK


def check_serving(address: str, *, timeout_s: float) -> None:
    """Queries the gRPC health service at host:port, in plaintext.

    Raises:
        UsageError: CONFIG_INVALID for a malformed address.
        DilocoError: UNAVAILABLE on a timeout or any status other than ``SERVING``.
    """
    import grpc
    from grpc_health.v1 import health_pb2, health_pb2_grpc

    from decoupled_diloco.rpc.channel import channel_options, parse_address

    target = parse_address(address)
    with grpc.insecure_channel(str(target), options=channel_options(target, "health")) as channel:
        check = health_pb2_grpc.HealthStub(channel).Check  # type: ignore[attr-defined]
        try:
            answer = check(health_pb2.HealthCheckRequest(), timeout=timeout_s)
        except grpc.RpcError as error:
            raise _unhealthy(f"{target} does not answer: {error.code().name}") from error
    if answer.status != health_pb2.HealthCheckResponse.SERVING:
        status = health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status)
        raise _unhealthy(f"{target} answers {status}")


def _check_stepped(journal: Path) -> None:
    """A learner that waits or is refused writes too, and its journal may hold an earlier life."""
    end = end_of(journal)
    tail = read_range(journal, max(end - _TAIL_BYTES, 0), end)
    if tail.rfind(b'{"kind": "step"') <= tail.rfind(b'{"kind": "start"'):
        raise _unhealthy(f"{journal} has no step since the learner's start; see its log")


def _unhealthy(message: str) -> DilocoError:
    return DilocoError(Reason.UNAVAILABLE, message)


@cli_errors
def main() -> object:
    """Runs the command line."""
    return cli.main(standalone_mode=False)


if __name__ == "__main__":
    main()
