"""Loads and validates scenarios from TOML files, or shipped scenarios by name.

::

    about = "..."
    duration_s = 120            # required
    [fleet]                     # the fleet to start
    learners = 3
    [fleet.run]                 # settings, as in the file of `diloco run`
    [steady]                    # the hypothesis
    rounds_lost = 0
    [[faults]]
    fault = "kill"
    who = "random learner"
    at_s = [20, 60]
    short = { at_s = [10] }     # replaces keys in the short form
    [short]                     # replaces top-level keys in the short form
    duration_s = 30
"""

from contextlib import suppress
from dataclasses import fields
from importlib import resources
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.config import spellings
from decoupled_diloco.config.loading import refuse_unknown
from decoupled_diloco.config.tables import from_table, merged
from decoupled_diloco.config.text_files import parse_toml, read_text
from decoupled_diloco.errors import invalid
from diloco_fleet.chaos.scenario import (
    AbortWhen,
    Direction,
    Fault,
    FaultKind,
    FleetShape,
    Hypothesis,
    Scenario,
)

ON_FILES: Final = ("damaged-file", "hung-snapshots", "hung-disk")
"""The shipped scenarios that disturb files in the run directory."""

SHIPPED: Final = (
    "learner-kill", "learner-churn", "leader-kill", "shard-kill", "relay-kill", "redis-kill",
    "datacenter-partition", "one-way-partition", "leader-cut-off", "slow-link", "straggler",
    "long-outage", *ON_FILES, "everything",
)  # fmt: skip
"""Names of the shipped scenarios, in the order in which they run."""

SECTIONS: Final = ("run", "trainer", "fleet")
"""The sections of a fleet's settings. Importing their definitions would take seconds."""

_CHOICES: Final = {"fault": FaultKind, "direction": Direction}
_SHORT: Final = "short"
_KEYS: Final = ("about", "duration_s", "ready_s", "settle_s", "fleet", "steady", "abort")


def load_scenario(name: str, *, short: bool = False) -> Scenario:
    """Reads a shipped scenario by its name, or a path that ends in ``.toml``.

    Raises:
        UsageError: CONFIG_UNKNOWN_KEY for an unknown name or key, with the closest match.
            CONFIG_INVALID for invalid content.
    """
    if name.lower().endswith(".toml"):
        path = Path(name)
        try:
            text = read_text(path)
        except ValueError as error:
            raise invalid(f"scenario {path} cannot be read: {error}", path=path) from error
        return parse_scenario(text, path.stem, where=str(path), short=short)
    refuse_unknown([name], SHIPPED, "diloco chaos (a file ends in .toml)", "scenario")
    shipped = resources.files("diloco_fleet.chaos") / "scenarios" / f"{name}.toml"
    return parse_scenario(shipped.read_text(encoding="utf-8"), name, where=name, short=short)


def parse_scenario(text: str, name: str, *, where: str, short: bool = False) -> Scenario:
    """Parses the TOML of a scenario, which errors call ``where``. See `load_scenario`."""
    try:
        document = parse_toml(text)
    except ValueError as error:
        raise invalid(f"scenario {where}: {error}") from error
    where = f"scenario {where}"
    refuse_unknown(document, [*_KEYS, "faults", _SHORT], where, "key")
    changes = _table(document.pop(_SHORT, {}), f"{where}, [short]")
    refuse_unknown(changes, _KEYS, f"{where}, [short]", "key")
    if short:
        document = merged(document, changes)
    if "duration_s" not in document:
        raise invalid(
            f"{where}: it has no end: give duration_s, the seconds within which faults begin"
        )
    faults = document.pop("faults", [])
    if not isinstance(faults, list) or not faults:
        raise invalid(f"{where}: it has no fault; faults are tables: [[faults]]")
    for key, cls in (("steady", Hypothesis), ("abort", AbortWhen)):
        document[key] = _build(cls, document.get(key, {}), f"{where}, [{key}]")
    document["fleet"] = _fleet(document.get("fleet", {}), f"{where}, [fleet]")
    document["faults"] = tuple(
        _fault(item, f"{where}, fault {number}", short=short)
        for number, item in enumerate(faults, 1)
    )
    return _build(Scenario, {"name": name, **document}, where)


def _fault(item: object, where: str, *, short: bool) -> Fault:
    table = dict(_table(item, where))
    changes = _table(table.pop(_SHORT, {}), f"{where}, short")
    refuse_unknown(changes, [field.name for field in fields(Fault)], f"{where}, short", "key")
    return _build(Fault, {**table, **changes} if short else table, where)


def _fleet(item: object, where: str) -> FleetShape:
    table = _table(item, where)
    plain = {key: value for key, value in table.items() if key not in SECTIONS}
    refuse_unknown(plain, ["learners", "standby", "shards", "sites", *SECTIONS], where, "key")
    sections = {name: _table(table[name], f"{where}.{name}") for name in SECTIONS if name in table}
    return _build(FleetShape, {**plain, "settings": sections}, where)


def _table(value: object, where: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise invalid(f"{where} must be a table")
    return value


def _build[T](cls: type[T], item: object, where: str) -> T:
    """Builds a dataclass from a table. Errors name their location in the file."""
    table = _table(item, where)
    for key in _CHOICES.keys() & table.keys():
        refuse_unknown([str(table[key])], _CHOICES[key], where, key)
    durations = {key: _seconds(table[key]) for key in table if key.endswith("_s")}
    return from_table(cls, {**table, **durations}, where)


def _seconds(value: object) -> object:
    """Reads a duration such as ``"30s"``, or a list of them. `from_table` refuses what is left."""
    if isinstance(value, list):
        return list(map(_seconds, value))
    with suppress(ValueError):
        return spellings.number(value, spellings.TIME)
    return value
