"""``diloco version``: prints the versions of the project and its main dependencies."""

import importlib.metadata
import platform

import click

_PACKAGES = (
    "decoupled-diloco",
    "torch",
    "numba",
    "scipy",
    "grpcio",
    "protobuf",
    "safetensors",
    "redis",
)


@click.command()
def command() -> None:
    """Print the versions of diloco and its main dependencies."""
    for package in _PACKAGES:
        try:
            version = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            version = "not installed"
        click.echo(f"{package} {version}")
    click.echo(f"python {platform.python_version()}")
