"""Rules for all sources: short functions, no pickle, complete reasons, and the tests' layout."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from decoupled_diloco import errors
from decoupled_diloco.errors import Reason

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("decoupled_diloco", "synchronizer_server", "learner_client", "diloco_fleet")
MIRRORS = dict(zip(("shared", "synchronizer", "learner", "fleet"), PACKAGES, strict=True))
"""The package that each of these folders of ``tests`` mirrors."""
SHIPPED = (*PACKAGES, "benchmarks", "scripts", "examples")
MAX_FUNCTION_LINES = 60
UNSAFE_MODULES = {"pickle", "_pickle", "cloudpickle", "dill", "shelve", "marshal", "joblib"}
UNSAFE_CALLS = {"torch.load", "torch.save", "torch.jit.load", "yaml.load", "eval", "exec"}
LAST_NAMES = {name.rpartition(".")[2] for name in (*UNSAFE_MODULES, *UNSAFE_CALLS, "allow_pickle")}
UNSAFE_WORDS = re.compile(rf"\b({'|'.join(LAST_NAMES)})\b")
"""A source without any of these need not be parsed."""
POOLS = {"ProcessPoolExecutor", "InterpreterPoolExecutor", "Pool", "process_map"}
PICKLING_IN_MULTIPROCESSING = {
    *("Process", "spawn", "start_processes", "get_context", "Manager"),
    *("Queue", "SimpleQueue", "JoinableQueue", "recv"),
}
OWNED_STATE = re.compile(r"(exchange(\.counts|\.connection)?\.\w+|core\.state\..+|\bround_\.\w+)$")


def files(*folders: str) -> list[Path]:
    found = [path for folder in folders for path in sorted((ROOT / folder).rglob("*.py"))]
    assert found
    return [path for path in found if "_pb2" not in path.name]


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Like ``ast.walk``, but leaves out expressions, which make up most of a tree."""
    for field in ("body", "orelse", "handlers", "finalbody", "cases"):
        for child in getattr(node, field, ()):
            yield child
            yield from statements(child)


def too_long(text: str) -> Iterator[str]:
    """Describes each function of one source that is too long. Constructors only wire."""
    for node in statements(ast.parse(text)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            num_lines = node.end_lineno - node.lineno + 1
            if num_lines > MAX_FUNCTION_LINES and node.name != "__init__":
                yield f"function {node.name} of {num_lines} lines"


def unsafe(text: str) -> Iterator[str]:
    """Finds constructs in a source file that could execute data as code."""
    if not UNSAFE_WORDS.search(text):
        return
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            names = {alias.name.partition(".")[0] for alias in node.names}
            yield from sorted(names & UNSAFE_MODULES)
        elif isinstance(node, ast.ImportFrom):
            if node.module in UNSAFE_MODULES:
                yield node.module
            for alias in node.names:
                if f"{node.module}.{alias.name}" in UNSAFE_CALLS:
                    yield f"{node.module}.{alias.name}"
        elif isinstance(node, ast.Call):
            if ast.unparse(node.func) in UNSAFE_CALLS:
                yield ast.unparse(node.func)
            for keyword in node.keywords:
                if keyword.arg == "allow_pickle" and ast.unparse(keyword.value) != "False":
                    yield "allow_pickle"


def process_pools(text: str) -> list[str]:
    """Finds process pools, and the other parts of multiprocessing that load pickles."""
    if not any(word in text for word in (*POOLS, "multiprocessing")):
        return []
    names = set()
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.alias):
            names.update(node.name.split("."))
        elif isinstance(node, ast.ImportFrom):
            names.update((node.module or "").split("."))
        elif isinstance(node, ast.Attribute):
            names.add(node.attr)
    banned = POOLS | PICKLING_IN_MULTIPROCESSING if "multiprocessing" in names else POOLS
    return sorted(names & banned)


def foreign_writes(text: str) -> Iterator[str]:
    """Finds assignments to the fields of the learner's `Exchange` or of the leader's core."""
    for node in ast.walk(ast.parse(text)):
        is_write = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if is_write and OWNED_STATE.search(target := ast.unparse(node)):
            yield target


def imported_tests(text: str) -> Iterator[str]:
    """Finds the imports of test modules, and of names from them."""
    if not re.search(r"(?<!def )\btest_", text):
        return
    for node in statements(ast.parse(text)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = [getattr(node, "module", None) or "", *(alias.name for alias in node.names)]
            if any(part.startswith("test_") for name in names for part in name.split(".")):
                yield ast.unparse(node)


def offenders(check, paths: list[Path]) -> str:
    return "\n".join(
        f"{path.relative_to(ROOT)}: {what}" for path in paths for what in check(path.read_text())
    )


def test_functions_are_short():
    found = offenders(too_long, files(*SHIPPED, "tests"))
    assert not found, found


def test_an_overlong_function_is_caught():
    long_function = "def f():\n" + "    pass\n" * MAX_FUNCTION_LINES
    assert list(too_long(long_function)) == ["function f of 61 lines"]


def test_nothing_imports_a_test_module():
    found = offenders(imported_tests, files("tests", "benchmarks/tests"))
    assert not found, f"move what the tests share to tests/support:\n{found}"


@pytest.mark.parametrize(
    "text",
    [
        "from tests.fleet.test_plan import settled",
        "from tests.fleet import (\n    plans,\n    test_plan,\n)",
        "def test_it():\n    import tests.fleet.test_plan as plan",
        "from . import test_plan",
    ],
)
def test_an_import_of_a_test_module_is_caught(text):
    assert list(imported_tests(text))


@pytest.mark.parametrize(("folder", "package"), MIRRORS.items())
def test_each_folder_of_tests_has_the_path_of_a_package(folder, package):
    mirror = ROOT / "tests" / folder
    folders = {path.parent.relative_to(mirror) for path in files(f"tests/{folder}")}
    assert {x for x in folders if not (ROOT / package / x / "__init__.py").exists()} == set()


def test_shared_state_has_one_writer():
    shell = (f"synchronizer_server/{name}" for name in ("leader", "node", "service"))
    found = offenders(foreign_writes, files("learner_client", *shell))
    assert not found, f"add a method to Exchange, or an event to the core:\n{found}"


@pytest.mark.parametrize(
    "text", ["a, self._exchange.b = 1, 2", "exchange.counts.n += 1", "engine.core.state.quorum = 1"]
)
def test_a_second_writer_is_caught(text):
    assert list(foreign_writes(text))


def test_no_package_takes_an_unreadable_path_for_a_missing_one():
    """The methods of Path do so, and the functions of `presence` do not."""
    asks_path = re.compile(r"\.(exists|is_file|is_dir)\(\)")
    assert not [x for x in files(*PACKAGES) if asks_path.search(x.read_text())]


def test_nothing_loads_a_pickle_or_runs_data():
    found = offenders(unsafe, files(*SHIPPED))
    assert not found, found


@pytest.mark.parametrize(
    "text",
    [
        "import pickle",
        "def f():\n    from pickle import loads",
        "import torch\ntorch.load('x')",
        "from torch import load",
        "numpy.load('x', allow_pickle=True)",
        "exec('1')",
    ],
)
def test_unsafe_source_is_caught(text):
    assert list(unsafe(text))


def test_no_package_exchanges_pickles_with_its_processes():
    found = offenders(process_pools, files(*PACKAGES))
    assert not found, found


@pytest.mark.parametrize(
    "text",
    [
        "from concurrent.futures import ProcessPoolExecutor as Executor",
        "import concurrent.futures\nconcurrent.futures.ProcessPoolExecutor()",
        "from multiprocessing.pool import Pool",
        "import multiprocessing as mp\nmp.Process(target=f)",
        "import torch\ntorch.multiprocessing.spawn(f)",
        "from multiprocessing.connection import Connection\nConnection(3).recv()",
    ],
)
def test_a_process_pool_is_caught(text):
    assert process_pools(text)


def test_every_reason_is_in_the_catalogue_under_its_own_name():
    source = Path(errors.__file__).read_text()
    assert set(re.findall(r'(?m)^    (\w+) = "\w+", ', source)) == set(Reason), "with a handling"
    assert all(reason.name == reason.value for reason in Reason)


def test_the_catalogue_speaks_of_real_status_codes_and_exit_codes():
    exit_codes = {value for name, value in vars(errors).items() if name.startswith("EXIT_")}
    for reason in Reason:
        entry = reason.handling
        assert entry.status in grpc.StatusCode.__members__, reason
        assert entry.status not in {"OK", "UNKNOWN", "CANCELLED"}, reason
        assert entry.exit_code in exit_codes - {errors.EXIT_OK}, reason
        assert entry.retry or entry.exit_code != errors.EXIT_RETRY, reason


def test_every_private_method_has_a_caller():
    """An override whose hook was removed would be skipped without an error."""
    text = "".join(path.read_text() for path in files(*PACKAGES))
    methods = set(re.findall(r"^ +(?:async )?def (_[a-z]\w*)", text, re.MULTILINE))
    hooks_of_libraries = {"_upload_chunk", "_fetch_range", "_connection_arguments"}
    assert methods - set(re.findall(r"(?<!def )\b(_[a-z]\w*)", text)) <= hooks_of_libraries
