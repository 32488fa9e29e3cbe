"""``diloco-synchronizer --help`` answers quickly and shows the important flags first."""

import re
import subprocess
import sys

from click.testing import CliRunner

from synchronizer_server.cli import cli

ALL_HELP = """
import sys
from synchronizer_server.cli import cli

for command in [[], *([name] for name in cli.commands)]:
    cli.main([*command, "--help"], standalone_mode=False)
assert "torch" not in sys.modules, "--help imported torch"
"""


def test_help_of_every_command_does_not_import_torch() -> None:
    done = subprocess.run(
        [sys.executable, "-c", ALL_HELP], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("Usage:") == 1 + len(cli.commands)


def test_serve_shows_a_few_main_flags_first_and_groups_all_others() -> None:
    text = CliRunner().invoke(cli, ["serve", "--help"], catch_exceptions=False).output
    _, title, first, *others = re.split(r"(?m)^([A-Z][\w ]+):\n", text)
    flags = re.findall(r"(?m)^  (--[\w-]+)", first)
    assert title == "Main options"
    assert {"--address", "--store", "--num-learners", "--quorum"} <= set(flags)
    assert len(flags) <= 10
    assert others[-2] == "Other options"
    assert re.findall(r"--[\w-]+", others[-1]) == ["--help"], "declare the setting with a group"
