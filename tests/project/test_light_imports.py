"""The pure modules and the synchronizer's image need no heavy library. See also `make lint`."""

import re
import subprocess
import sys

import pytest

from scripts.image_requirements import OMITTED

AS_IN_THE_IMAGE = f"""
import sys

class Missing:
    def find_spec(self, name, path, target=None):
        if name in {OMITTED["synchronizer"]}:
            raise ModuleNotFoundError(f"No module named {{name!r}}", name=name)

sys.meta_path.insert(0, Missing())
from diloco_fleet.cli import COMMANDS, diloco, main

for name in COMMANDS:
    diloco.get_command(None, name)
main(sys.argv[1:])
"""


def test_layout_and_core_are_usable_without_torch_and_grpc():
    code = (
        "import sys; sys.modules['torch'] = sys.modules['grpc'] = None; "
        "import decoupled_diloco.layout, decoupled_diloco.settings, "
        "decoupled_diloco.values.versions, synchronizer_server.core.synchronizer"
    )
    done = subprocess.run([sys.executable, "-c", code], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_the_run_command_imports_neither_the_trainers_data_readers_nor_the_compiler():
    code = (
        "import sys; sys.modules['learner_client.train.sources.streams'] = None; "
        "sys.modules['llvmlite'] = sys.modules['scipy'] = None; "
        "import diloco_fleet.commands.run"
    )
    done = subprocess.run([sys.executable, "-c", code], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def diloco_without_torch(folder, *arguments):
    command = [sys.executable, "-c", AS_IN_THE_IMAGE, *arguments]
    return subprocess.run(command, check=False, cwd=folder, capture_output=True, text=True)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        pytest.param(
            ["prepare", "--run-dir=run", "--key-file=key"],
            0,
            "is prepared",
            marks=pytest.mark.release,
        ),
        (["doctor", "--role=synchronizer", "--address=127.0.0.1:1"], 75, "one more process needs"),
    ],
)
def test_commands_of_a_synchronizers_machine_need_no_torch(tmp_path, arguments, code, text):
    done = diloco_without_torch(tmp_path, *arguments)
    assert done.returncode == code, done.stderr
    assert text in done.stdout


@pytest.mark.integration
@pytest.mark.parametrize("arguments", [["run"], ["doctor", "--address=127.0.0.1:1"]])
def test_a_command_that_needs_torch_gives_one_error_and_leaves_no_run(tmp_path, arguments):
    done = diloco_without_torch(tmp_path, *arguments)
    (line,) = done.stderr.splitlines()
    assert re.match(r"error: CONFIG_INVALID.*package torch", line)
    assert done.returncode == 64
    assert not list(tmp_path.glob("*/*"))
