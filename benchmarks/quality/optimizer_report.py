"""The tables of the forms that compare optimizers."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from statistics import fmean

from benchmarks.quality.cells import Measured
from benchmarks.quality.optimizers import Contender, Contest, Pairs
from benchmarks.quality.report import finite_spread, table_of
from benchmarks.quality.search import BETA1, MUON, OUTER_MOMENTUM, OUTER_RATE, value_of

Complete = Mapping[Contender, Measured]


def _line(cell: Contender, found: Measured) -> dict[str, str]:
    def mean(name: str, form: str, *, applies: bool = True) -> str:
        return format(fmean(getattr(x, name) for x in found.ours), form) if applies else "-"

    def setting(*names: str, applies: bool = True) -> str:
        return " / ".join(f"{value_of(run, x):g}" for x in names) if applies else "-"

    run = found.run
    is_compared = cell.baseline is not cell
    return {
        "run": cell.name,
        "loss": finite_spread([x.loss for x in found.ours], 3),
        "% above": finite_spread(found.gaps, 2) if is_compared else "-",
        "baseline": cell.baseline.name if is_compared else "-",
        "tokens": mean("num_tokens", ",.0f"),
        "merges": mean("merges", ".0f", applies=cell.is_fleet),
        "goodput": mean("goodput", ".0%", applies=run.crashes),
        "recoveries": mean("num_recoveries", ".1f", applies=run.crashes),
        "participation": mean("participation", ".2f", applies=run.stale),
        "mean age": mean("mean_age", ".2f", applies=run.stale),
        "inner rate": f"{run.learning_rate:g}",
        "beta1": setting(BETA1),
        "Muon's momentum": setting(MUON, applies=value_of(run, "inner_optimizer") == "muon"),
        "outer": setting(OUTER_RATE, OUTER_MOMENTUM, applies=cell.is_fleet),
    }


def _compared(pairs: Pairs, complete: Complete) -> Iterator[dict[str, str]]:
    for fleet, other in pairs:
        if fleet in complete and other in complete:
            gaps = replace(complete[fleet], baselines=complete[other].ours).gaps
            yield {
                "table": fleet.table,
                "run": fleet.name,
                "against": other.name,
                "% above": finite_spread(gaps, 2),
                "by seed": ", ".join(f"{x:.2f}" for x in gaps),
            }


def _gains(found: Measured) -> list[float]:
    return [base.loss - x.loss for x, base in zip(found.ours, found.baselines, strict=True)]


def _gains_kept(pairs: Pairs, complete: Complete) -> Iterator[dict[str, str]]:
    for fleet, other in pairs:
        if fleet in complete and other in complete:
            kept = _gains(complete[fleet])
            whole = _gains(complete[other])
            yield {
                "fleet": fleet.table,
                "run": fleet.name,
                "of the gain of": other.name,
                "% kept": f"{100 * fmean(kept) / fmean(whole):.0f}",
                "by seed": ", ".join(
                    f"{100 * a / b:.0f}" for a, b in zip(kept, whole, strict=True)
                ),
            }


def _harms(pairs: Pairs, complete: Complete) -> Iterator[dict[str, str]]:
    def mean(cell: Contender, name: str) -> float:
        return fmean(getattr(x, name) or 0.0 for x in complete[cell].ours)

    def improvement(cell: Contender) -> float:
        return mean(cell, "initial_loss") - mean(cell, "loss")

    for fleet, other in pairs:
        if fleet in complete and other in complete:
            forgotten = mean(other, "forgetting")
            yield {
                "table": fleet.table,
                "run": fleet.name,
                "against": other.name,
                "% of improvement": f"{100 * improvement(fleet) / improvement(other):.0f}",
                "loss ratio": f"{mean(fleet, 'loss') / mean(other, 'loss'):.2f}",
                "forgetting ratio": (
                    f"{mean(fleet, 'forgetting') / forgotten:.2f}" if forgotten else "-"
                ),
            }


def optimizer_markdown(contest: Contest, complete: Complete) -> str:
    """Returns every table that has a line."""
    parts = [
        f"{len(complete)} of {len(contest.cells())} cells. Held-out {contest.unit}; mean and "
        f"standard deviation over seeds {', '.join(map(str, contest.seeds))}. Searches use seed 0.",
    ]
    if lines := list(_gains_kept(contest.gains, complete)):
        parts += ["## Gain over the baseline", table_of(lines)]
    if lines := list(_harms(contest.harms, complete)):
        parts += ["## Improvement and forgetting", table_of(lines)]
    for title, pairs in contest.pairs.items():
        if lines := list(_compared(pairs, complete)):
            parts += [f"## {title}", table_of(lines)]
    for table in dict.fromkeys(x.table for x in complete):
        cells = sorted(
            (x for x in complete if x.table == table), key=lambda x: (x.is_fleet, x.name)
        )
        parts += [f"## {table}", table_of([_line(x, complete[x]) for x in cells])]
    return "\n\n".join(parts) + "\n"
