"""Formats a scenario's result as JSON, Markdown and terminal output."""

import json
import math
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.files import write_file
from decoupled_diloco.text import printable
from diloco_fleet.chaos.judge import Check, Figures, Verdict
from diloco_fleet.chaos.record import Record
from diloco_fleet.chaos.scenario import Scenario
from diloco_fleet.report.text import escaped, markdown_table

RESULT_NAME: Final = "chaos"
"""Base name of the result files."""

_TITLES: Final = {
    "window_s": "seconds observed",
    "measured_h": "measured H",
    "strikes": "faults injected",
    "expired": "healthy learners taken for dead",
    "silent_s": "longest silence of a healthy learner",
    "without_merging_s": "longest time without merging",
    "crashes": "unplanned crashes",
}
"""Words for the keys of ``chaos.json`` that do not explain themselves."""

_TIMES: Final = ("began_s", "healed_s", "merging_s", "recovered_s")


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The outcome of a scenario.

    Attributes:
        stopped: why the scenario ended early; empty if it did not.
        figures: measurements from the steady state to the end.
        unhealed: a message for each fault that could not be healed.
        unreadable: a message for each part of the metrics that could not be read.
        begin: Unix time of the steady state, or of the start if the fleet never became steady.
        end: Unix time of the end.
        spikes: a message for each loss spike, which names the fault before it.
        recipe: the recipe of the fleet's run; None if no synchronizer answered.
    """

    scenario: Scenario
    injector: str
    seed: int
    verdict: Verdict
    stopped: str
    figures: Figures
    checks: tuple[Check, ...]
    records: tuple[Record, ...]
    unhealed: tuple[str, ...]
    unreadable: tuple[str, ...]
    begin: float
    end: float
    spikes: tuple[str, ...] = ()
    recipe: str | None = None

    @property
    def recovery_s(self) -> dict[str, float | None]:
        """Seconds from healing to recovery, by injection."""
        return {x.name: _rounded(x.recovery_s) for x in self.records if x.began_s is not None}

    def to_dict(self) -> dict[str, Any]:
        """Returns the content of ``chaos.json``."""
        return {
            "scenario": self.scenario.name,
            "about": self.scenario.about,
            "injector": self.injector,
            "recipe": self.recipe,
            "seed": self.seed,
            "duration_s": self.scenario.duration_s,
            "verdict": str(self.verdict),
            "stopped": self.stopped,
            **{name: _rounded(value, 6) for name, value in asdict(self.figures).items()},
            "recovery_s": self.recovery_s,
            "checks": [asdict(check) for check in self.checks],
            "strikes": [_injection_dict(record) for record in self.records],
            "spikes": list(self.spikes),
            "unhealed": list(self.unhealed),
            "unreadable": list(self.unreadable),
            "begin": self.begin,
            "end": self.end,
        }


def _injection_dict(record: Record) -> dict[str, Any]:
    return {
        "number": record.injection.number,
        "fault": str(record.fault.fault),
        "who": record.target_text,
        "direction": str(record.fault.direction),
        "planned_s": _rounded(record.injection.at_s),
        "on": record.fault.on,
        "targets": [list(group) for group in record.targets],
        **{name: _rounded(getattr(record, name)) for name in _TIMES},
        "stalled_s": _rounded(record.stalled_s),
        "held": record.held,
        "problem": record.problem,
    }


def _rounded(value: float | None, digits: int = 3) -> float | None:
    # JSON cannot represent NaN or infinity.
    return None if value is None or not math.isfinite(value) else round(value, digits)


def write_result(folder: Path, result: Result) -> None:
    """Writes ``chaos.json`` and ``chaos.md``.

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    text = json.dumps(result.to_dict(), indent=2, allow_nan=False)
    write_file(folder / f"{RESULT_NAME}.json", f"{text}\n")
    write_file(folder / f"{RESULT_NAME}.md", markdown(result))


def markdown(result: Result) -> str:
    """Returns the content of ``chaos.md``."""
    scenario = result.scenario
    recipe = escaped(result.recipe or "unknown")
    lines = [f"# {escaped(scenario.name)}: {result.verdict}", "", escaped(scenario.about), ""]
    lines += [f"Injector {result.injector}, recipe {recipe}, seed {result.seed}."]
    lines += [f"It ended early: {escaped(result.stopped)}."] if result.stopped else []
    lines += [f"**Loss spike** {escaped(what)}." for what in result.spikes]
    lines += [f"**Not healed**: {escaped(what)}." for what in result.unhealed]
    lines += [f"Not read: {escaped(what)}." for what in result.unreadable]
    checks = [
        (escaped(title), check.wanted, escaped(check.found), "yes" if check.holds else "**no**")
        for title, check in _title_checks(result)
    ]
    times = ("planned", "injected", "healed", "merging", "recovered")
    lines += [
        "",
        f"![Timeline]({RESULT_NAME}.png)\n",
        markdown_table(("figure", ""), figure_rows(result.figures)),
        markdown_table(("check", "bound", "found", ""), checks),
        markdown_table(("fault", "target", *times, ""), map(_row, result.records)),
        "Times are seconds since the fleet became steady. Merging: the global step advanced again, "
        "in a new term if the leader was killed. Recovered: every target contributes again and a "
        "standby is in sync. Recovery may be observed 2 s late.",
    ]
    return "\n".join(lines) + "\n"


def _title(name: str) -> str:
    return _TITLES.get(name, name.replace("_", " "))


def _title_checks(result: Result) -> list[tuple[str, Check]]:
    """Returns each check with its title. That of an injection names its target and its time."""
    injections = {}
    for x in result.records:
        at_s = x.injection.at_s if x.began_s is None else x.began_s
        fault = f"{x.fault.title} {_name_targets(x)}".strip()
        for prefix in ("", "merging during "):
            injections[prefix + x.name] = f"{prefix}{fault} at {at_s:.0f} s"
    return [(injections.get(x.name) or _title(x.name), x) for x in result.checks]


def _name_targets(record: Record) -> str:
    return " from ".join(", ".join(group) for group in record.targets) or record.target_text


def _row(record: Record) -> tuple[str, ...]:
    times = (record.injection.at_s, *(getattr(record, name) for name in _TIMES))
    shown = ["" if moment is None else f"{moment:.1f}" for moment in times]
    note = escaped(record.problem or record.held)
    return record.fault.title, escaped(_name_targets(record)), *shown, note


def figure_rows(figures: Figures) -> list[tuple[str, str]]:
    """Returns each figure's name and formatted value."""
    rows = []
    for name, value in asdict(figures).items():
        shown = "unknown" if value is None else f"{value:.4g}"
        rows.append((_title(name), str(value) if isinstance(value, int) else shown))
    return rows


def summary_lines(result: Result) -> list[str]:
    """Returns the summary for the terminal."""
    rows = [("recipe", result.recipe or "unknown"), *figure_rows(result.figures)]
    lines = [f"{name:<18}{value}" for name, value in rows]
    lines += [
        f"{'holds ' if check.holds else 'BROKEN'}  {title}: {check.found} ({check.wanted})"
        for title, check in _title_checks(result)
    ]
    lines += [f"loss spike {what}" for what in result.spikes]
    lines += [f"not healed: {what}" for what in result.unhealed]
    lines += [f"not read: {what}" for what in result.unreadable]
    why = f", {result.stopped}" if result.stopped else ""
    return [printable(x) for x in (*lines, f"{result.scenario.name}: {result.verdict}{why}")]
