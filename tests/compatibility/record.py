"""Records the public surface of a release, and has that release write stored files.

    .venv-integrations/bin/python -m tests.compatibility.record RELEASE [PART...]

The parts are ``surface`` and ``files``, from 0.2.0 on ``shards`` and ``chart``, from 0.3.0 on
``sharded-snapshot``, ``index`` and ``islands``, from 0.4.0 on ``tapes``, ``branch`` and
``states``, from 0.5.0 on ``scripts``, from 0.6.0 on ``default``, from 0.7.0 on ``mixture``, and
from 0.8.0 on ``orders``. The parts ``files``, ``shards``, ``index`` and ``branch`` are large, and
end with 0.4.0; they run only if they are named. Only the newest release keeps its ``surface``,
which also needs jax in that environment.

Run it only to record more than is recorded already. It extracts the release's commit from the git
history and calls itself again with that source first on the path.
"""

import importlib
import inspect
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from enum import Enum
from pathlib import Path

import torch
import yaml

import learner_client
from decoupled_diloco.settings import RunSettings
from learner_client.integrations.dcp import save_checkpoint
from tests.compatibility import charts, stored, surface
from tests.compatibility.versions import ROOT, Source, extract_released, pack, recorded

PUBLIC = {
    "learner_client": " ".join(learner_client.__all__),
    "learner_client.cli": "main",
    "learner_client.integrations.callback": "LearnerCallback",
    "learner_client.integrations.dcp": "save_checkpoint load_checkpoint",
    "learner_client.integrations.huggingface": "DilocoCallback",
    "learner_client.integrations.jax": "JaxEvaluator JaxLearner load_published",
    "learner_client.integrations.lightning": "DilocoCallback",
    "learner_client.integrations.loading": "FleetBatchSampler ShardedStream Source",
    "learner_client.integrations.pytorch_lightning": "DilocoCallback",
    "learner_client.integrations.ray_data": "ShardedDataset",
    "learner_client.integrations.schedule": "span_of",
    "learner_client.integrations.trackers": "Figures Trackers",
    "learner_client.train.export": "load_model LoadedModel",
    "learner_client.train.python_docs": "python_docs",
    "synchronizer_server.cli": "main",
    "synchronizer_server.tape.reader": "Tape",
    "diloco_fleet.cli": "main",
    "diloco_fleet.local.plan": "free_ports",
    "diloco_fleet.admin.status": "StatusClient",
    "diloco_fleet.replay.host": "Trainee",
    "diloco_fleet.replay.preparing": "setup_for",
    "diloco_fleet.replay.run": "replay Replayed",
    "diloco_fleet.replay.script": "script_of",
    "diloco_fleet.replay.trainer": "ShippedTrainer",
    "decoupled_diloco.errors": "DilocoError UsageError Reason reason_of",
    "decoupled_diloco.health": "main",
    "decoupled_diloco.outer": "FragmentState Moments OuterOptimizer OuterSettings Push",
    "decoupled_diloco.settings": "RunSettings",
}
"""Candidates for the surface. Only those that the release's manual shows are recorded."""

_PACKAGES = ("learner_client", "synchronizer_server", "diloco_fleet", "decoupled_diloco")
_SETTINGS = """\
[run]
num_learners = 2
num_fragments = 4
sync_interval = 4
heartbeat_timeout_s = 30.0
push_floor_s = 20.0
{run}
[trainer]
preset = "micro"
sequence_length = 16
batch_size = 2
[fleet]
data = ["LICENSE"]
device = "cpu"
pace = 0.1
tape = "full"
evaluate_every = 1000
{fleet}
"""
_LEASES = 'data_mode = "leases"\ndata_lease_length = 8'


def record_surface(source: Source, target: Path) -> None:
    """Records what the released manual and examples show, with the details from the code."""
    pages = {path.stem: path.read_text() for path in (source.root / "docs").glob("*.md")}
    examples = [path.read_text() for path in (source.root / "examples").rglob("*.py")]
    manual = "\n".join([(source.root / "README.md").read_text(), *pages.values(), *examples])
    code = [*re.findall(r"(?s)```.*?```|`[^`\n]+`", manual), *examples]
    shown = set(re.findall(r"[\w-]+", "\n".join(code)))
    shown.update(f".{member}" for member in re.findall(r"(?:(?<=[\w)])\.|`|def )(\w+)", manual))
    sections = re.findall(r"(?ms)^## (\[\w+\])$(.*?)(?=^## |\Z)", pages["configuration"])
    status = pages["reference"].partition("## HTTP routes")[2]
    metrics = re.findall(r"(?m)^\| `(diloco_\w+)` \| (\w+) \|([^|]*)\|", pages["reference"])
    python = {module: _names(module, names.split(), shown) for module, names in PUBLIC.items()}
    found = {
        "python": {module: names for module, names in python.items() if names},
        "commands": [line for line in surface.commands() if shown.issuperset(line.split())],
        "programs": list(surface.programs()),
        "codes": list(surface.codes()),
        "settings": [f"{title} {key}" for title, table in sections for key in _keys(table)],
        "metrics": {name: [kind, *re.findall(r"\w+", labels)] for name, kind, labels in metrics},
        "routes": re.findall(r"(?m)^\| `(/[\w.]*)` \|", status),
        "status_keys": _keys(status.partition("## Metrics")[0]),
        "scenarios": sorted(x.stem for x in source.root.glob("*/chaos/scenarios/*.toml")),
    }
    _write(target / "surface.json", found)


def _keys(table: str) -> list[str]:
    return re.findall(r"(?m)^\| `(\w+)` \|", table)


def _names(module: str, names: list[str], shown: set[str]) -> dict[str, str | None]:
    """The parameters of each shown name and of its shown members; None for what is not called."""
    found = {}
    for name in filter(shown.__contains__, names):
        value = getattr(importlib.import_module(module), name)
        is_class = inspect.isclass(value)
        is_built = not is_class or not (issubclass(value, Enum) or vars(value).get("_is_protocol"))
        found[name] = _parameters(value, shown) if is_built else None
        for base in value.__mro__ if is_class else ():
            members = vars(base) if base.__module__.startswith(_PACKAGES) else ()
            for member in (x for x in members if f".{x}" in shown and not x.startswith("_")):
                found[f"{name}.{member}"] = _parameters(getattr(value, member), shown)
    return found


def _parameters(value: object, shown: set[str]) -> str | None:
    """Leaves out the optional keywords that the manual does not show."""
    if not callable(value):
        return None
    positional, star, keywords = " ".join(surface.parameters_of(value)).partition("*")
    kept = [name for name in keywords.split() if not name.endswith("=") or name[:-1] in shown]
    return " ".join([*positional.split(), *star, *kept])


def record_files(source: Source, target: Path) -> None:
    """Two real runs and one distributed checkpoint, all in the current folder."""
    shutil.copy(ROOT / "LICENSE", ".")
    _finished_run(source, Path("finished"))
    _disturbed_run(source, Path("disturbed"))
    kept = {
        "finished": "*.toml trainer.json data store snapshots checkpoints/learner-0.* model",
        "disturbed": "config.toml data store/tape",
    }
    for run, patterns in kept.items():
        _keep(Path(run), patterns, target)
    run = Path("finished").resolve()
    checkpoints = [*run.glob("snapshots/*/learner-0.*"), *run.glob("checkpoints/learner-0.*")]
    readings = {
        "platform": [platform.machine(), torch.__version__],
        "export": stored.read_export(run),
        "checkpoints": {str(x.relative_to(run)): stored.read_checkpoint(x) for x in checkpoints},
        "replay": {name: stored.replay_hash(source, run.with_name(name)) for name in kept},
        "dcp": _distributed_checkpoint(target / "dcp"),
    }
    with stored.serving(source, run) as (address, _):
        readings["store"] = stored.read_published(run, address)
    stored.restore_snapshot(source, run)
    with stored.serving(source, run) as (address, _):
        readings["snapshot"] = stored.read_published(run, address)
    _write(target / "readings.json", readings)


def record_shards(source: Source, target: Path) -> None:
    """A real run with two shards, and a store whose fragments are large enough to span both."""
    from tests.compatibility.record_shards import record_store  # Release 0.1.0 cannot import it.

    shutil.copy(ROOT / "LICENSE", ".")
    run = Path("sharded").resolve()
    settings = _SETTINGS.format(run="total_global_steps = 8", fleet="shards = 2")
    Path("sharded.toml").write_text(settings.replace('"full"', '"on"'))
    where = ("--run-dir", run.name, "--config", "sharded.toml")
    source.run("diloco_fleet.cli", "run", *where, "--name", run.name, folder=Path())
    _keep(Path(run.name), "config.toml data store", target)
    _write(target / run.name / "readings.json", stored.read_export(run))
    record_store(target / "format-3")


def record_sharded_snapshot(_source: Source, target: Path) -> None:
    """A snapshot whose files the shards wrote."""
    from tests.compatibility.record_shards import record_snapshot, record_store

    record_store(target / "format-4", record_snapshot, "snapshot")


def record_index(source: Source, target: Path) -> None:
    """A real run on an indexed corpus, which mixes two sources by weight."""
    run, text = Path("indexed"), (ROOT / "LICENSE").read_text()
    run.mkdir()
    (run / "a.txt").write_text(text[:6000])
    (run / "b.txt").write_text(text[6000:])
    settings = _SETTINGS.format(run="total_global_steps = 8", fleet='data_weights = ["7,3"]')
    (run / "fleet.toml").write_text(settings.replace('"LICENSE"', '"a.txt", "b.txt"'))
    source.run("diloco_fleet.cli", "run", "--run-dir", "run", "--config", "fleet.toml", folder=run)
    _keep(run, "fleet.toml *.txt run/config.toml run/data run/store/tape", target)
    _write(target / run / "readings.json", {"replay": stored.replay_hash(source, run / "run")})


def record_islands(_source: Source, target: Path) -> None:
    """The checkpoints of a learner and of islands, and an island's own state."""
    from tests.compatibility.record_checkpoints import record

    record(target / "checkpoint-2")


def record_states(_source: Source, target: Path) -> None:
    """Checkpoints with the records of loaders, and with each rank's own optimizer state."""
    from tests.compatibility.record_states import record

    record(target / "states.tar.xz")


def record_scripts(_source: Source, target: Path) -> None:
    """Stores and checkpoints with data positions, trainers' counts and the account of work."""
    from tests.compatibility.record_scripts import record

    record(target / "scripts")


def record_default(_source: Source, target: Path) -> None:
    """The store and the tape of a run with the default recipe."""
    from tests.compatibility.record_default import record

    record(target / "default.tar.xz")


def record_mixture(_source: Source, target: Path) -> None:
    """A run whose records have extensions and named sources, and its discarded snapshot."""
    from tests.compatibility.record_mixture import record

    record(target / "mixture.tar.xz")


def record_orders(_source: Source, target: Path) -> None:
    """A run with a block shuffle and a grown source, and an optimizer's learned group values."""
    from tests.compatibility.record_orders import record

    record(target / "orders.tar.xz")


def record_tapes(source: Source, target: Path) -> None:
    """Real runs on leased data, of learners with three speeds and of two sites with relays."""
    shutil.copy(ROOT / "LICENSE", ".")
    recipe = '\nrecipe = "fast"' if hasattr(RunSettings(), "recipe") else ""
    Path("leases.toml").write_text(_SETTINGS.format(run=_LEASES + recipe, fleet=""))
    runs = {
        "unequal": "--learners 3 --global-steps 60 --slow-learner 1:0.6 --slow-learner 2:0.2",
        "relayed": "--learners 4 --global-steps 32 --slow-learner 3:0.5 --sites 2 --pace 0.2",
    }
    for name, flags in runs.items():
        where = ("--run-dir", name, "--config", "leases.toml")
        source.run("diloco_fleet.cli", "run", *where, *flags.split(), folder=Path())
        _write(Path(name, "readings.json"), {"replay": stored.replay_hash(source, Path(name))})
        pack(Path(name), target / f"{name}.tar.xz", "readings.json config.toml data store/tape")


def record_branch(source: Source, target: Path) -> None:
    """A real branch from the snapshot of the finished run, which must be recorded already."""
    shutil.copy(ROOT / "LICENSE", ".")
    shutil.copytree(target / "finished", "parent")
    run = Path("branch")
    flags = ("--branch-from", "parent", "--data", "LICENSE", "--learners", 1, "--global-steps", 16)
    source.run("diloco_fleet.cli", "run", "--run-dir", run, "--name", run, *flags, folder=Path())
    _write(run / "readings.json", stored.read_export(run))
    pack(run, target / "branch.tar.xz", "readings.json config.toml data store snapshots")


def record_chart(source: Source, target: Path) -> None:
    """The chart's defaults and schema, and what it renders for the manual's values. Needs helm."""
    chart, folder = source.root / "k8s/chart", target / "chart"
    folder.mkdir(exist_ok=True)
    shutil.copy(chart / "values.yaml", folder)
    examples = re.findall(r"(?ms)^```yaml$(.*?)^```", (source.root / "docs/helm.md").read_text())
    cases = [{"synchronizer": {"shards": 2}, "tls": {"mode": "cert-manager"}}]
    hub = {}
    for values in map(yaml.safe_load, examples):
        hub = values.get("hub", hub)  # Later examples with datacenters build on the first.
        roles = [{"role": "hub"}, {"role": "datacenter", "datacenter": "dc-a"}]
        cases += [values | {"hub": hub} | x for x in roles] if "datacenters" in values else [values]
    found = {
        "schema": list(charts.schema_entries(chart)),
        "cases": [{"values": x, "lasting": charts.lasting_fields(chart, x)} for x in cases],
    }
    _write(folder / "readings.json", found)


def _keep(run: Path, patterns: str, target: Path) -> None:
    shutil.rmtree(target / run, ignore_errors=True)
    for path in (x for pattern in patterns.split() for x in run.glob(pattern)):
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        (shutil.copytree if path.is_dir() else shutil.copy)(path, target / path)


def _finished_run(source: Source, run: Path) -> None:
    """Fixed shards, one snapshot, learner checkpoints and an export."""
    Path("finished.toml").write_text(
        _SETTINGS.format(
            run="total_global_steps = 20\nsnapshot_every = 12",
            fleet='recover = "checkpoint"\ncheckpoint_every_s = 0.5',
        )
    )
    where = ("--run-dir", run, "--config", "finished.toml")
    source.run("diloco_fleet.cli", "run", *where, "--name", run.name, folder=Path())
    source.run("diloco_fleet.cli", "prepare", "--run-dir", run, folder=Path())


def _disturbed_run(source: Source, run: Path) -> None:
    """Leased data, a learner that recovers from a peer, and every command of an operator."""
    Path("disturbed.toml").write_text(
        _SETTINGS.format(
            run='total_global_steps = 0\nquorum = 2\ndata_mode = "leases"\ndata_lease_length = 8',
            fleet="",
        ).replace("pace = 0.1", "pace = 0.5")
    )

    def count(kind: str) -> int:
        journal = run / "metrics/synchronizer.jsonl"
        lines = journal.read_text().split("\n")[:-1] if journal.exists() else []
        return sum(json.loads(line)["kind"] == kind for line in lines)

    where = ("--run-dir", run, "--config", "disturbed.toml")
    with source.start("diloco_fleet.cli", "run", *where, log=Path("run.log")) as fleet:

        def wait_for_rounds(number: int) -> None:
            wanted = count("round") + number
            fleet.wait_until(lambda: count("round") >= wanted)

        wait_for_rounds(5)
        processes = json.loads((run / "fleet.json").read_text())["processes"]
        os.kill(next(x["pid"] for x in processes if x["name"] == "learner-1"), 9)
        wait_for_rounds(4)
        for command in ("snapshot", "rollback 1 --reason test", "quorum set 1", "drain learner-1"):
            source.run("diloco_fleet.cli", *command.split(), "--run-dir", run, folder=Path())
        wait_for_rounds(2)
        fleet.stop()


def _distributed_checkpoint(folder: Path) -> dict:
    shutil.rmtree(folder, ignore_errors=True)
    model, optimizer, learner = stored.small_loop()
    with learner:
        for _ in range(9):
            model(torch.randn(5, 3)).square().mean().backward()
            optimizer.step()
            learner.step(num_tokens=5)
        save_checkpoint(folder, model, optimizer, learner=learner)
        return stored.read_loop(model, optimizer, learner)


def _write(path: Path, content: dict) -> None:
    path.write_text(json.dumps(content, indent=1) + "\n")


_PARTS = {
    "surface": record_surface,
    "files": record_files,
    "shards": record_shards,
    "sharded-snapshot": record_sharded_snapshot,
    "index": record_index,
    "islands": record_islands,
    "chart": record_chart,
    "tapes": record_tapes,
    "branch": record_branch,
    "states": record_states,
    "scripts": record_scripts,
    "default": record_default,
    "mixture": record_mixture,
    "orders": record_orders,
}
_LARGE_PARTS = ("files", "shards", "index", "branch")


def main() -> None:
    release, *parts = sys.argv[1:]
    imported = Source(Path(learner_client.__file__).parents[1])
    if imported.root != ROOT:
        recorded(release).mkdir(exist_ok=True)
        for part in parts or [x for x in _PARTS if x not in _LARGE_PARTS]:
            _PARTS[part](imported, recorded(release))
        return
    with tempfile.TemporaryDirectory() as folder:
        released = extract_released(release, Path(folder))
        command = [sys.executable, "-m", "tests.compatibility.record", *sys.argv[1:]]
        subprocess.run(command, cwd=folder, env=released.environment(), check=True)


if __name__ == "__main__":
    main()
