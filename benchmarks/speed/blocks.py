"""The speed, bytes and loss of a shuffle by blocks, on Parquet files and on S3."""

import contextlib
import json
import shutil
import statistics
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click
import fsspec

from benchmarks.blocks import loss, reading
from benchmarks.harness.output import FOLDERS, SEEDS, publish, spread
from benchmarks.harness.s3 import s3_server, using_only
from benchmarks.speed.measuring import bars
from diloco_fleet.report.text import markdown_table

STORES: Final = ("disk", "s3")
PARTS: Final = (*STORES, "loss")
MIN_SPEED: Final = 0.5
MAX_BYTES: Final = 1.5
MAX_LOSS_PERCENT: Final = 0.5
_MEMORY: Final = Path("/dev/shm")

Results = dict[str, dict[str, Any]]
"""By part, the figures of each way to read."""


@contextlib.contextmanager
def _stored(store: str) -> Iterator[str]:
    """Writes the corpus, and yields the pattern of its files."""
    with tempfile.TemporaryDirectory() as corpus, tempfile.TemporaryDirectory() as server:
        reading.write_corpus(Path(corpus))
        if store == "disk":
            yield f"{corpus}/*.parquet"
            return
        with s3_server(Path(server)) as endpoint, using_only(endpoint):
            filesystem = fsspec.filesystem("s3")
            filesystem.mkdir("corpus")
            filesystem.put(f"{corpus}/*.parquet", "corpus/")
            yield "s3://corpus/*.parquet"


def _measure_reading(store: str) -> dict[str, dict[str, float]]:
    memory = _MEMORY if _MEMORY.is_dir() else None
    with _stored(store) as pattern, tempfile.TemporaryDirectory(dir=memory) as caches:
        costs = reading.measure(pattern, Path(caches))
    return {
        name: {
            "speed": x.num_rows / x.cpu_s,
            "wall_speed": x.num_rows / x.wall_s,
            "bytes": x.num_bytes / x.num_rows,
        }
        for name, x in costs.items()
    }


def _measure_loss() -> dict[str, list[float]]:
    by_seed = [loss.measure(seed) for seed in SEEDS]
    return {name: [x[name] for x in by_seed] for name in by_seed[0]}


def _compare(results: Results, store: str, name: str, key: str) -> float:
    return float(results[store][name][key] / results[store][reading.IN_ORDER][key])


def _list_gaps(results: Results, name: str) -> list[float]:
    """Returns for each seed the percent by which an order's loss exceeds a full shuffle's."""
    pairs = zip(results["loss"][name], results["loss"][loss.FULL], strict=True)
    return [100 * (own / full - 1) for own, full in pairs]


def _describe(results: Results) -> str:
    reads = [
        [
            store,
            name,
            f"{own['speed']:,.0f}",
            *(f"{_compare(results, store, name, x):.2f}" for x in ("speed", "wall_speed", "bytes")),
        ]
        for store in STORES
        for name, own in results.get(store, {}).items()
    ]
    losses = [
        [name, spread(own, 3), spread(_list_gaps(results, name), 2)]
        for name, own in results.get("loss", {}).items()
    ]
    header = ["files on", "order", "samples per CPU second", "CPU speed", "wall speed", "bytes"]
    return "\n\n".join(
        [
            "All readers of a fleet together. The last three columns are relative to `in order`.",
            markdown_table(header, reads).rstrip(),
            f"The held-out loss after one epoch, over {len(SEEDS)} seeds.",
            markdown_table(["order", "nats per byte", "% above single samples"], losses),
        ]
    )


def _list_misses(results: Results) -> Iterator[str]:
    for store in results.keys() & STORES:
        for name in (reading.LEASES, reading.SHARDS):
            if _compare(results, store, name, "speed") < MIN_SPEED:
                yield f"{name} on {store}: less than {MIN_SPEED} of the speed in order"
            if _compare(results, store, name, "bytes") > MAX_BYTES:
                yield f"{name} on {store}: more than {MAX_BYTES} times the bytes"
    if (
        "loss" in results
        and statistics.fmean(_list_gaps(results, loss.BY_TOPIC)) > MAX_LOSS_PERCENT
    ):
        yield f"the loss is more than {MAX_LOSS_PERCENT} % above a full shuffle's"


@click.command(help=__doc__)
@click.option(
    "--part",
    "parts",
    type=click.Choice(PARTS),
    multiple=True,
    default=PARTS,
    help="Measure only this part, and keep the published figures of the others.",
)
def main(parts: tuple[str, ...]) -> None:
    """Measures and publishes."""
    if "s3" in parts and shutil.which("weed") is None:
        raise click.UsageError(
            "S3 needs weed of SeaweedFS; install it, or give other --part options"
        )
    measured: Results = {x: _measure_loss() if x == "loss" else _measure_reading(x) for x in parts}
    published = FOLDERS["bench"] / "blocks.json"
    results = (json.loads(published.read_text()) if published.exists() else {}) | measured
    speeds = {f"{x}: {k}": [v["speed"]] for x in STORES for k, v in results.get(x, {}).items()}
    figure = bars("samples per CPU second", speeds)
    publish("blocks", results, _describe(results), figure, kind="bench")
    if misses := list(_list_misses(measured)):
        raise click.ClickException("; ".join(misses))


if __name__ == "__main__":
    main()
