"""``--help`` lists options by group."""

import click
from click.testing import CliRunner

from decoupled_diloco.config.fields import Group
from decoupled_diloco.config.flags import GroupedCommand, GroupedOption


def test_groups_come_first_in_their_order_and_no_option_is_lost():
    @click.command(cls=GroupedCommand, main_options=("third", "first"))
    @click.option("--first")
    @click.option("--second")
    @click.option("--third")
    @click.option("--fourth", cls=GroupedOption, group=Group.ROUNDS)
    def command(**_): ...

    lines = CliRunner().invoke(command, ["--help"]).output.splitlines()
    starts = [line.split()[0] for line in lines[1:] if line]
    assert starts == [
        "Main",
        "--third",
        "--first",
        "Rounds:",
        "--fourth",
        "Other",
        "--second",
        "--help",
    ]
