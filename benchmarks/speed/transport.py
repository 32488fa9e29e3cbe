"""One-way bulk between two processes: a push against raw TCP and a bare gRPC stream."""

from __future__ import annotations

import asyncio
import time
from dataclasses import asdict
from statistics import linear_regression

import click

from benchmarks.harness.output import publish
from benchmarks.speed.measuring import REPEATS, bars, figures_table, ratios, summary
from benchmarks.speed.streams import Sample, open_sender
from decoupled_diloco.codecs import payload_digest
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.channel import tune_allocator
from diloco_fleet.report.text import markdown_table

TCP, BARE, PUSH = "raw TCP", "bare gRPC stream", "push"


async def measure(num_bytes: int, times: int) -> tuple[dict[str, list[Sample]], list[float]]:
    """The repeats of each way, and processor seconds per GB of the checksum alone."""
    async with open_sender(num_bytes) as sender:
        ways = {TCP: sender.tcp, BARE: sender.bare, PUSH: sender.push}
        samples: dict[str, list[Sample]] = {name: [] for name in ways}
        hashing = []
        for _ in range(1 + REPEATS):
            for name, way in ways.items():
                samples[name].append(await sender.measure(way, times))
            began = time.thread_time()
            payload_digest(sender.payload, PROTOCOL_VERSION)
            hashing.append((time.thread_time() - began) * 1e9 / num_bytes)
    return {name: values[1:] for name, values in samples.items()}, hashing[1:]


@click.command(help=__doc__)
@click.option("--mib", type=click.IntRange(1), default=16, help="Size of a payload.")
@click.option("--times", type=click.IntRange(1), default=64, help="Payloads in a repeat.")
def main(mib: int, times: int) -> None:
    """Measures and publishes."""
    tune_allocator()
    samples, hashing = asyncio.run(measure(mib << 20, times))
    rate = {name: [x.rate for x in xs] for name, xs in samples.items()}
    cpu = {name: [x.sender_cpu + x.receiver_cpu for x in xs] for name, xs in samples.items()}
    head = ["", "GB/s", "of TCP's", "sender, CPU s/GB", "receiver, CPU s/GB", "both, x TCP's"]
    rows = [
        [
            name,
            summary(rate[name]),
            summary(ratios(rate[name], rate[TCP])),
            summary([x.sender_cpu for x in xs]),
            summary([x.receiver_cpu for x in xs]),
            summary(ratios(cpu[name], cpu[TCP])),
        ]
        for name, xs in samples.items()
    ]
    slope = linear_regression(range(REPEATS), [x.memory_mb for x in samples[PUSH]]).slope
    parts = [
        f"{times} payloads of {mib} MiB in a repeat.",
        markdown_table(head, rows),
        f"The checksum takes {summary(hashing)} CPU s/GB: at both ends, "
        f"{summary(ratios(hashing, cpu[TCP], 2))} x all of raw TCP's.",
        figures_table({"growth of both ends' memory per byte pushed": [slope / (mib * times)]}),
    ]
    ways = {name: [asdict(x) for x in xs] for name, xs in samples.items()}
    data = {"mib": mib, "times": times, "checksum_cpu": hashing, "ways": ways}
    markdown = "\n\n".join(x.strip() for x in parts) + "\n"
    publish("transport", data, markdown, bars("GB/s", rate), kind="bench")


if __name__ == "__main__":
    main()
