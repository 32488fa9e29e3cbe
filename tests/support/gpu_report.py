"""The pytest plugin that ends `make test-gpu` with a report to paste into a public issue.

It copies no text of a log, an error or the environment, which may name hosts, users or secrets.
A failure is described only in known words and by lines of this repository.
"""

import builtins
import math
import platform
import re
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterator
from importlib.metadata import version

import pytest

from benchmarks.harness.provenance import provenance
from benchmarks.harness.released import ROOT
from decoupled_diloco.errors import Reason
from diloco_fleet.report.text import markdown_table

HEADING = "### Report of `make test-gpu`"

_KNOWN_WORDS = (
    *(name for name in dir(builtins) if name.endswith("Error")),
    *("WaitError", "Timeout", "TimeoutExpired", "DistBackendError", "DistNetworkError"),
    *("CUDA error", "NCCL error", "out of memory", "illegal memory access", "Segmentation fault"),
    *("busy or unavailable", "also has a context", "hazards"),
    *(reason.name for reason in Reason),
)
_PLACE = re.compile(
    r'\b((?:learner_client|decoupled_diloco|diloco_fleet|tests)/[\w/]+\.py)(?::|", line )(\d+)'
)
_MOST_PLACES = 3
_SKIP_REASON = re.compile(r"needs \d+ GPUs|needs the stand-in")


def pytest_configure(config: pytest.Config) -> None:
    if not (config.option.collectonly or hasattr(config, "workerinput")):
        config.pluginmanager.register(Report())


class Report:
    """Collects the outcomes and measurements, and prints them after pytest's own summary."""

    def __init__(self) -> None:
        self._outcomes: dict[str, str] = {}
        self._costs: dict[str, dict[str, tuple[float, float]]] = {}
        self._num_unfinished = 0
        self._num_nodes: int | str = "not checked"

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._outcomes[report.nodeid.rpartition("/")[2]] = _failure(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        properties = dict(report.user_properties)
        self._costs |= properties.get("step_cost", {})
        self._num_nodes = properties.get("num_nodes", self._num_nodes)
        name = report.nodeid.partition("::")[2]
        if self._outcomes.get(name, "").startswith("FAILED"):
            return
        if report.failed:
            self._outcomes[name] = _failure(report)
        elif report.skipped:
            why = _SKIP_REASON.search(report.longreprtext)
            self._outcomes[name] = f"skipped ({why[0]})" if why else "skipped"
        elif report.when == "call":
            self._outcomes[name] = "passed"

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        self._num_unfinished = max(session.testscollected - len(self._outcomes), 0)

    def pytest_unconfigure(self, config: pytest.Config) -> None:
        parts = (
            "\nYou can paste what follows into an issue. Unlike the output above, it holds no host "
            "names, addresses, paths of yours or secrets.",
            HEADING,
            f"{provenance()} {_software()}\n{_devices()} Nodes: {self._num_nodes}.",
            "\n".join(self._checks()),
            self._cost_table(),
        )
        config.get_terminal_writer().line("\n\n".join(parts))

    def _checks(self) -> Iterator[str]:
        """Yields the totals, then a line for each test function with its set-ups by outcome."""
        outcomes = {k: x for k, x in self._outcomes.items() if "needs the stand-in" not in x}
        totals = Counter(x.split()[0].lower() for x in outcomes.values())
        totals["not run"] = self._num_unfinished
        yield f"Checks: {', '.join(f'{n} {x}' for x, n in totals.items() if n) or 'none'}.\n"
        checks = defaultdict(lambda: defaultdict(list))
        for name, outcome in outcomes.items():
            function, _, setup = name.removeprefix("test_").removesuffix("]").partition("[")
            checks[function.replace("_", " ")][outcome].append(setup)
        for check, setups in checks.items():
            parts = (f"{', '.join(x)} {outcome}".strip() for outcome, x in setups.items())
            yield f"- {check}: {'; '.join(parts)}"

    def _cost_table(self) -> str:
        if not self._costs:
            return "No step was measured."
        header = ["The highest rank", *(x for title in self._costs for x in (title, "Plan"))]
        columns = list(self._costs.values())
        rows = [[k, *(_figure(x) for column in columns for x in column[k])] for k in columns[0]]
        note = "The plan gives upper bounds for GPU and pinned memory, and counts no fixed costs."
        return f"{markdown_table(header, rows).strip()}\n\n{note}"


def _figure(value: float) -> str:
    return "-" if math.isnan(value) else f"{value:.0f}" if abs(value) >= 100 else f"{value:.3g}"


def _failure(report: pytest.TestReport | pytest.CollectReport) -> str:
    # pytest also prints source code and local variables, whose words would mislead.
    lines = re.findall(r"(?m)^(?:E .*|\S+\.py:\d+:.*)", report.longreprtext)
    text = "\n".join([*lines, report.capstderr])
    words = [x for x in _KNOWN_WORDS if re.search(rf"\b{x}\b", text)]
    places = [f"{path}:{line}" for path, line in _PLACE.findall(text) if (ROOT / path).is_file()]
    details = ", ".join(words + list(dict.fromkeys(places))[-_MOST_PLACES:])
    return f"FAILED ({details})" if details else "FAILED"


def _software() -> str:
    packages = [f"{x} {version(x)}" for x in ("decoupled-diloco", "grpcio", "numpy")]
    # The rest of a kernel's release may name the machine that it was built for.
    kernel = re.match(r"[\d.]*", platform.release())[0]
    return f"Linux {kernel}, {', '.join(packages)}."


def _devices() -> str:
    import torch

    from tests.support.devices import TEST_DEVICE

    if TEST_DEVICE != "cuda":
        return f"GPUs: {'simulated' if TEST_DEVICE == 'standin' else 'none used'}."
    try:
        cards = map(torch.cuda.get_device_properties, range(torch.cuda.device_count()))
        counts = Counter(f"{x.name} with {x.total_memory / 2**30:.0f} GiB" for x in cards)
        gpus = ", ".join(f"{count} x {card}" for card, count in counts.items()) or "none found"
    except RuntimeError:
        gpus = "unreadable"
    nccl = torch.cuda.nccl.version()[:3] if torch.distributed.is_nccl_available() else ["none"]
    runtime = f"CUDA {torch.version.cuda or 'none'}, NCCL {'.'.join(map(str, nccl))}"
    return f"GPUs: {gpus}; {runtime}, driver {_driver()}."


def _driver() -> str:
    query = ["nvidia-smi", "--query-gpu=driver_version,compute_mode", "--format=csv,noheader"]
    try:
        answer = subprocess.run(query, capture_output=True, text=True, timeout=30, check=True)
    except OSError, subprocess.SubprocessError:
        return "unknown"
    found = re.match(r"([\d.]+), (\w+)", answer.stdout)
    return f"{found[1]} in compute mode {found[2]}" if found else "unknown"
