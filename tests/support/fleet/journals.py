"""Hand-made journals of a run, and the reports that are computed from them."""

import json
from typing import Any

from diloco_fleet.report.evidence import Evidence
from diloco_fleet.report.figures import Report, compute_report
from diloco_fleet.report.records import parse_metrics


def step(time: float, global_step: int, **values: Any) -> dict[str, Any]:
    base = {"local_step": 0, "loss": 2.0, "num_tokens": 10, "step_s": 1.0, "overhead_s": 0.01}
    return {"kind": "step", "time": time, "global_step": global_step, **base, **values}


def committed(time: float, global_step: int, who: str, live: str, **values: Any) -> dict[str, Any]:
    return {
        "kind": "round",
        "time": time,
        "global_step": global_step,
        "fragment": global_step % 2,
        "contributors": [f"learner-{c}" for c in who],
        "live": [f"learner-{c}" for c in live],
        "tokens": 40,
        "measured_h": 4.0,
        "bytes_up": 100 * global_step,
        "bytes_down": 200 * global_step,
        "term": 1,
        **values,
    }


def mark(kind: str, time: float, **values: Any) -> dict[str, Any]:
    return {"kind": kind, "time": time, **values}


def text(*records: dict[str, Any]) -> str:
    return "".join(json.dumps(record) + "\n" for record in records)


def steps(first: float, last: int, every: float = 1.0, **values: Any) -> list[dict[str, Any]]:
    """Steps that end at first, first + every, ... (``last`` of them)."""
    return [step(first + i * every, 0, step_s=every, **values) for i in range(last)]


def report_of(files: dict[str, str], num_learners: int = 2) -> Report:
    return compute_report(
        Evidence(
            parse_metrics(files),
            num_learners=num_learners,
            run_id="r",
            settings={"run": {"quorum": 1}},
        )
    )


def undisturbed() -> dict[str, str]:
    """Two learners step from 100 to 110, without a pause; four rounds, the last at 110."""
    return {
        "learner-0": text(mark("start", 99.0), *steps(101.0, 10)),
        "learner-1": text(mark("start", 99.0), *steps(101.0, 10)),
        "synchronizer": text(
            mark("start", 98.0, term=1, global_step=0),
            committed(102.0, 1, "0", "01"),
            committed(104.0, 2, "01", "01"),
            committed(106.0, 3, "01", "01"),
            committed(110.0, 4, "10", "01", measured_h=6.0),
        ),
        "evaluator": text(
            mark("start", 98.0),
            {"kind": "evaluation", "time": 99.0, "global_step": 0, "loss": 5.5, "num_tokens": 9},
            {"kind": "evaluation", "time": 111.0, "global_step": 4, "loss": 2.5, "num_tokens": 9},
        ),
        "fleet": text(
            mark("start", 97.0), mark("layout", 99.0, num_parameters=300, num_fragments=2)
        ),
    }


def metrics_of(**journals):
    return parse_metrics({k: "\n".join(map(json.dumps, v)) for k, v in journals.items()})


def report_from(settings=None, **journals):
    """Like `report_of`, for one learner and for journals that are given as lists of records."""
    metrics = metrics_of(**journals)
    return compute_report(Evidence(metrics, num_learners=1, run_id="run", settings=settings or {}))


def warning(reason, subject, kind="warning"):
    fields = {"reason": reason, "subject": subject, "message": "why", "global_step": 7}
    return {"kind": kind, "time": 1, **fields}


def account(term, **learners):
    return {"kind": "account", "time": 1.0, "term": term, "learners": learners}
