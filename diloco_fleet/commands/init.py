"""``diloco init``: fills in the files of ``diloco_fleet/templates`` for a user's script."""

import importlib.metadata
import json
import os
import re
import shlex
from pathlib import Path
from string import Template
from typing import Final
from urllib.parse import unquote, urlsplit

import click

from decoupled_diloco import presence
from decoupled_diloco.config.fields import parse_value, settings_of, toml_value
from decoupled_diloco.config.spellings import TOKENS
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.files import storage_errors, write_file
from decoupled_diloco.settings import RunSettings
from diloco_fleet.admin.image_files import choose_files

_PACKAGE: Final = Path(__file__).parents[1]
_FIRST_COMPOSE_FILE: Final = "compose.project.yaml"
_FILES: Final = (
    *("run.toml", "Dockerfile", ".dockerignore"),
    *("compose.env", _FIRST_COMPOSE_FILE, "values.yaml", "clusters.yaml"),
)
_COMPOSE_FILE: Final = "compose/compose.yaml"
_ALL_WRITTEN: Final = Template("Each learner runs `$command`, and the run ends after $length.")
_SOME_KEPT: Final = Template(
    "The files that were kept may state another command or budget. To replace one, delete it and "
    "repeat this command."
)
_NEXT_STEPS: Final = Template("""Start the run with:
  diloco run --config run.toml
  docker build --tag $name:dev . && docker compose --env-file compose.env up
  $on_clusters
The last two need the base image: make -C $quoted_clone images""")
_LEARNERS_PER_CLUSTER: Final = 2
_IMAGE: Final = re.compile(r"\w[\w./:@-]*\w", re.ASCII)


@click.command()
@click.argument("script", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.argument("arguments", nargs=-1, metavar="[-- ARGUMENTS...]")
@click.option(
    "--total-tokens",
    help="tokens that all learners train together, such as 20B [default: the script's passes]",
)
@click.option(
    "--nproc-per-node",
    type=click.IntRange(1, 1024),
    help="make each learner an island of so many ranks, which torchrun starts [default: python "
    "starts the script]",
)
@click.option("--image", help="NAME:TAG under which your clusters can pull the script's image")
@click.option(
    "--context",
    multiple=True,
    help="kubeconfig context for `diloco up`; the first is the hub, and each further one a "
    "datacenter",
)
@click.option(
    "--clone",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="clone of this project, for its Compose files and chart [default: the one that the "
    "package was installed from]",
)
def command(
    *,
    script: Path,
    arguments: tuple[str, ...],
    total_tokens: str | None,
    nproc_per_node: int | None,
    image: str | None,
    context: tuple[str, ...],
    clone: Path | None,
) -> None:
    """Write the files that run your script here, with Compose and on Kubernetes.

    Writes run.toml, Dockerfile, .dockerignore, compose.env, compose.project.yaml, values.yaml
    and clusters.yaml into the working directory, and keeps those that exist. ARGUMENTS are passed
    to SCRIPT.
    """
    clone = _short_path(_checked(clone or _installed_from()))
    words = (_in_project(script), *arguments)
    budget = "" if total_tokens is None else _budget(total_tokens)
    name = re.sub(r"[^a-z0-9]+", "-", Path.cwd().name.lower()).strip("-") or "train"
    if (context and not image) or (image and not _IMAGE.fullmatch(image)):
        raise UsageError(
            Reason.CONFIG_INVALID,
            "--image must name where the clusters pull from, such as registry.example.com/train:1",
        )
    pushed = f"docker build --push --tag {image} . && diloco up"
    with storage_errors(Path.cwd(), "reading"):
        image_files = choose_files(words)
    fields = {
        "name": name,
        "image": image or f"{name}:dev",
        "total_tokens": budget or "20B",
        "hash_if_no_budget": "" if budget else "# ",
        "length": f"{budget} tokens" if budget else "the script's passes over its data",
        "clone": str(clone),
        "quoted_clone": shlex.quote(str(clone)),
        "chart": shlex.quote(f"{clone}/k8s/chart"),
        "yaml_chart": toml_value(f"{clone}/k8s/chart"),
        "on_clusters": pushed if context else shlex.quote(f"{clone}/k8s/playground.sh"),
        **_clusters(context),
        "compose_file": _for_compose(f"{_FIRST_COMPOSE_FILE}:{clone}/{_COMPOSE_FILE}"),
        # Compose would take a source without a leading dot or slash for the name of a volume.
        "compose_clone": _for_compose(os.path.join(".", clone)),
        **_commands(words, nproc_per_node),
        "image_files": image_files.lines,
    }
    written = {file: _write(Path(file), fields) for file in _FILES}
    left_out = image_files.left_out if written[".dockerignore"] else {}
    for path, why in sorted(left_out.items()):
        click.echo(f".dockerignore keeps {shlex.quote(str(path))} out of the image, because {why}")
    summary = _ALL_WRITTEN if all(written.values()) else _SOME_KEPT
    click.echo(f"\n{summary.substitute(fields)}\n{_NEXT_STEPS.substitute(fields)}")


def _write(path: Path, fields: dict[str, str]) -> bool:
    """Writes one file of the project. Returns False if something of that name exists."""
    template = _PACKAGE / "templates" / path.name.removeprefix(".")
    if os.path.lexists(path):
        click.echo(f"kept {path}, which exists; compare it with {template}")
        return False
    with storage_errors(path, "writing"):
        write_file(path, Template(template.read_text(encoding="utf-8")).substitute(fields))
    click.echo(f"wrote {path}")
    return True


def _commands(words: tuple[str, ...], num_ranks: int | None) -> dict[str, str]:
    """Returns the learners' command in the syntax of each file. YAML reads TOML's strings too."""
    program = "python" if num_ranks is None else "torchrun"
    flags = () if num_ranks is None else (f"--nproc-per-node={num_ranks}",)
    line = shlex.join((program, *flags, *words))
    return {
        "command": line,
        "local_command": toml_value((program, *flags, *words)),
        "compose_command": _for_compose(line),
        # The chart gives torchrun its number of processes.
        "pod_command": toml_value((program, *words)),
        "processes": str(num_ranks or 0),
    }


def _clusters(contexts: tuple[str, ...]) -> dict[str, str]:
    """A context's name may be any text, so the datacenters are numbered, as by `diloco plan`."""
    hub, *others = map(toml_value, contexts or ("",))
    lines = (f"\n  dc-{number}: {{context: {x}}}" for number, x in enumerate(others, start=1))
    return {
        "hub": hub,
        "datacenters": "".join(lines),
        "per_cluster": str(_LEARNERS_PER_CLUSTER),
        "num_learners": str(_LEARNERS_PER_CLUSTER * max(len(others), 1)),
    }


def _for_compose(text: str) -> str:
    """Quotes a value of compose.env, in which a single ``$`` would begin a variable."""
    return toml_value(text.replace("$", "$$"))


def _budget(text: str) -> str:
    """Returns a number of tokens in a spelling that all files accept, such as ``20B``."""
    [setting] = (x for x in settings_of(RunSettings) if x.name == "total_tokens")
    count = int(str(parse_value(setting, text, "--total-tokens")))
    if not 0 < count <= setting.bounds[1]:
        raise UsageError(
            Reason.CONFIG_INVALID, f"--total-tokens is {text}; give a budget such as 20B"
        )
    for unit, size in reversed(TOKENS.items()):
        if count % int(size) == 0:
            return f"{count // int(size)}{unit}"
    return str(count)


def _in_project(script: Path) -> str:
    """Returns the script's path from the working directory, which is all that the image holds."""
    if not script.resolve().is_relative_to(Path.cwd()):
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"{script.resolve()} is outside the working directory, so the image would lack it; "
            "copy it here, or run this command in its folder",
        )
    return script.resolve().relative_to(Path.cwd()).as_posix()


def _installed_from() -> Path:
    """Returns the source tree that runs, or else the folder that pip has recorded."""
    if presence.is_file(_PACKAGE.parent / _COMPOSE_FILE):
        return _PACKAGE.parent
    record = importlib.metadata.distribution("decoupled-diloco").read_text("direct_url.json")
    url = urlsplit(json.loads(record)["url"] if record else "")
    return Path(unquote(url.path)) if url.scheme == "file" else _PACKAGE.parent


def _checked(clone: Path) -> Path:
    if not presence.is_file(clone / _COMPOSE_FILE):
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"{clone} is not a clone of this project, which has the Compose files and the chart; "
            "clone the repository, and name its folder with --clone",
        )
    return clone.resolve()


def _short_path(clone: Path) -> Path:
    """Returns a relative path to a clone that is nearby, so that both can be moved together."""
    relative = Path(os.path.relpath(clone))
    return relative if relative.parts.count("..") <= 1 else clone
