"""The supervisor's output never raises and never blocks."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout

import click
import pytest
from rich.console import Console

from diloco_fleet.local.output import lossy_output


def test_lines_arrive_in_order_also_in_a_narrow_encoding(tmp_path):
    with (tmp_path / "out").open("w", encoding="latin-1") as file:
        with redirect_stdout(file), lossy_output():
            click.echo("a → b")
            Console().print("end")
        assert (tmp_path / "out").read_text() == "a ? b\nend\n"


@pytest.mark.parametrize("connect", [os.pipe, os.openpty], ids=["pipe", "terminal"])
def test_a_lost_reader_raises_nothing(connect):
    theirs, ours = connect()
    with os.fdopen(ours, "w") as file, redirect_stdout(file), lossy_output():
        assert Console().file.isatty() == (connect is os.openpty)
        os.close(theirs)
        click.echo("lost")
        Console().print("lost")


@pytest.mark.slow_storage
def test_a_stalled_reader_loses_the_newest_lines_and_blocks_nothing():
    theirs, ours = os.pipe()
    lines = [f"{number:0999}" for number in range(3000)]
    with os.fdopen(theirs) as reader, ThreadPoolExecutor(1) as pool:
        with os.fdopen(ours, "w") as file, redirect_stdout(file), lossy_output():
            for line in lines:
                click.echo(line)
            reading = pool.submit(reader.read)
        received = reading.result().split()
    assert received[:1000] == lines[:1000]
    assert len(received) < len(lines)
