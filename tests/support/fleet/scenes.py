"""A hand-made status, and the text that the live view draws for it."""

import io

from rich.console import Console

from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.view.live import Scene, render


def status() -> admin_pb2.GetStatusResponse:
    learners = [
        admin_pb2.LearnerStatus(
            learner_id="learner-0", state="live", local_step=1234, loss=2.345, recent_loss=2.345,
            tokens_per_second=5000.4, versions_behind=3, bytes_up=1_500_000, bytes_down=999,
            accepted=40, dropped=1, refused=1, last_reason="TOO_LATE",
        ),
        admin_pb2.LearnerStatus(learner_id="learner-10", state="gone", local_step=7),
        admin_pb2.LearnerStatus(learner_id="learner-2", state="live", loss=2.445,
                                recent_loss=2.445),
    ]  # fmt: skip
    evaluated = {"global_step": 150, "value": 2.71828}
    return admin_pb2.GetStatusResponse(
        run_id="amber",
        state="running",
        global_step=200,
        total_global_steps=800,
        seconds_left=95.0,
        quorum=2,
        waits=[
            admin_pb2.Wait(
                subject="round 201", reason="quorum", detail="1 of 2: learner-2", seconds=12.0
            )
        ],
        rounds=[
            admin_pb2.RoundStatus(
                global_step=201, fragment=9, state="collecting", pending=["learner-0"],
                accepted=["learner-2"], grace_seconds=0.125,
            )
        ],
        learners=learners,
        pace=admin_pb2.PaceStatus(step_seconds=0.25, grace_seconds=0.125),
        totals=admin_pb2.Totals(live=40, participation=0.975, measured_h=24.5, bytes_up=1_500_000),
        uptime_seconds=12.0,
        curves={"losses": [{"global_step": 200, "value": 2.395}],
                "evaluations": [{"name": "loss", "points": [evaluated]}]},
    )  # fmt: skip


def scene(**values: object) -> Scene:
    base: dict[str, object] = {
        "run_id": "amber",
        "address": "127.0.0.1:5",
        "phase": "running",
        "status": status(),
        "processes": {"learner-0": ("running", 2), "learner-3": ("waiting", 1)},
        "pages": ("http://127.0.0.1:6/", "http://127.0.0.1:7/"),
    }
    return Scene(**(base | values))  # type: ignore[arg-type]


def drawn(what: Scene) -> str:
    console = Console(width=140, file=io.StringIO(), record=True)
    console.print(render(what))
    return console.export_text()
