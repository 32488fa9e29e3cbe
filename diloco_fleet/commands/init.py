"""``diloco init``: fills in the files of ``diloco_fleet/templates`` for a user's script."""

import importlib.metadata
import json
import os
import re
import shlex
from collections.abc import Iterable
from pathlib import Path
from string import Template
from typing import Final
from urllib.parse import unquote, urlsplit

import click

from decoupled_diloco import presence
from decoupled_diloco.config.fields import parse_value, settings_of, toml_value
from decoupled_diloco.config.spellings import TOKENS
from decoupled_diloco.errors import invalid
from decoupled_diloco.files import storage_errors, write_file
from decoupled_diloco.settings import RunSettings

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

_CODE: Final = frozenset({".py", ".sh", ".c", ".cc", ".cpp", ".cu", ".cuh", ".h", ".jinja"})
_SETTINGS: Final = frozenset({".yaml", ".yml", ".toml", ".json"})
_PACKAGING: Final = re.compile(r"requirements[\w.-]*\.txt|pyproject\.toml")
_CONFIGURATION: Final = re.compile(r"conf(ig(uration)?)?s?")
_ENVIRONMENTS: Final = frozenset({"pyvenv.cfg", "conda-meta"})
_SPECIAL: Final = re.compile(r"[*?\[\\]")
_SECRET: Final = re.compile(
    rb"""PRIVATE\ KEY-----
    | (?: secret | passw(?:or)?d | (?:api|access|client|private|secret|wandb)[_-]?key(?:-data)?
        | (?:(?:access|api|auth|hf|hub|refresh)[_-]?|(?<![\w-]))token )
      (?: "\s*[:=]\s*" | '?[ \t]*[:=][ \t]*["']? ) (?!null|none|true|false) [\w/+]""",
    re.IGNORECASE | re.VERBOSE,
)
"""A key, or a setting that is named like a secret and has a literal value.

After a name in double quotes, only a string counts, because a vocabulary maps words to numbers.
"""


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
    clone = _path_to(clone or _installed_from())
    words = (_in_project(script), *arguments)
    budget = "" if total_tokens is None else _budget(total_tokens)
    name = re.sub(r"[^a-z0-9]+", "-", Path.cwd().name.lower()).strip("-") or "train"
    if (context and not image) or (image and not _IMAGE.fullmatch(image)):
        raise invalid(
            "--image must name where the clusters pull from, such as registry.example.com/train:1"
        )
    pushed = f"docker build --push --tag {image} . && diloco up"
    with storage_errors(Path.cwd(), "reading"):
        image_files, left_out = _choose_image_files(words)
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
        "image_files": image_files,
    }
    written = {file: _write(Path(file), fields) for file in _FILES}
    for path, why in sorted(left_out.items()) if written[".dockerignore"] else ():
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
        raise invalid(f"--total-tokens is {text}; give a budget such as 20B")
    for unit, size in reversed(TOKENS.items()):
        if count % int(size) == 0:
            return f"{count // int(size)}{unit}"
    return str(count)


def _in_project(script: Path) -> str:
    """Returns the script's path from the working directory, which is all that the image holds."""
    if not script.resolve().is_relative_to(Path.cwd()):
        raise invalid(
            f"{script.resolve()} is outside the working directory, so the image would lack it; "
            "copy it here, or run this command in its folder"
        )
    return script.resolve().relative_to(Path.cwd()).as_posix()


def _installed_from() -> Path:
    """Returns the source tree that runs, or else the folder that pip has recorded."""
    if presence.is_file(_PACKAGE.parent / _COMPOSE_FILE):
        return _PACKAGE.parent
    record = importlib.metadata.distribution("decoupled-diloco").read_text("direct_url.json")
    url = urlsplit(json.loads(record)["url"] if record else "")
    return Path(unquote(url.path)) if url.scheme == "file" else _PACKAGE.parent


def _path_to(clone: Path) -> Path:
    """Returns a relative path to a clone that is nearby, so that both can be moved together."""
    if not presence.is_file(clone / _COMPOSE_FILE):
        raise invalid(
            f"{clone} is not a clone of this project, which has the Compose files and the chart; "
            "clone the repository, and name its folder with --clone"
        )
    relative = Path(os.path.relpath(clone.resolve()))
    return relative if relative.parts.count("..") <= 1 else clone.resolve()


def _choose_image_files(words: Iterable[str]) -> tuple[str, dict[Path, str]]:
    """Lets the working directory's code and settings into the image.

    YAML and JSON count only if their name or folder says that they are configuration, or if they
    are among the command's ``words``. Each is searched for secrets and listed by its name, so that
    no later file gets in unread. Each folder of code gets its own lines, because Docker's classic
    builder does not look for ``**`` within an excluded folder.

    Returns:
        The lines of a .dockerignore, and why it keeps out files that the script may expect.

    Raises:
        OSError: a file of settings cannot be read.
    """
    named = {Path(os.path.normpath(x.rpartition("=")[2])) for x in words}
    lines = set()
    left_out = {}
    for folder, folders, names in os.walk("."):
        if not _ENVIRONMENTS.isdisjoint((*folders, *names)) and folder != ".":
            folders.clear()
            continue
        folders[:] = [x for x in folders if not x.startswith(".") and x.isprintable()]
        is_configuration = any(map(_CONFIGURATION.fullmatch, Path(folder).parts))
        for path in (Path(folder, x) for x in names if x.isprintable()):
            is_wanted = is_configuration or path in named or _CONFIGURATION.fullmatch(path.stem)
            is_settings = path.suffix in _SETTINGS and is_wanted and presence.is_file(path)
            if path.suffix in _CODE:
                lines.add(f"!{Path(_escaped(path.parent), f'*{path.suffix}')}")
            elif is_settings and _holds_secret(path):
                left_out[path] = "it seems to hold a secret; pass that in a variable or a mount"
            elif is_settings or _PACKAGING.fullmatch(path.name):
                lines.add(f"!{_escaped(path)}")
            elif path in named:
                left_out[path] = "it is neither code nor settings; mount it, or list it there"
    return "\n".join(sorted(lines)), left_out


def _holds_secret(path: Path) -> bool:
    """Drops zero bytes before the search, so that it also works on a file in UTF-16."""
    return _SECRET.search(path.read_bytes().replace(b"\0", b"")) is not None


def _escaped(path: Path) -> str:
    """Docker's clients differ in their escapes, but all take ``?`` for any character."""
    return _SPECIAL.sub("?", str(path))
