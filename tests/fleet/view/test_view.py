"""The rendering of a status in the live view."""

import io
from types import SimpleNamespace

import pytest
from rich.console import Console

from decoupled_diloco.rpc.plain import to_plain
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import admin_pb2, types_pb2
from diloco_fleet.admin.status import duration
from diloco_fleet.view.learner_table import LearnerTable, size
from diloco_fleet.view.live import render
from diloco_fleet.view.screen import (
    LineScreen,
    TableScreen,
    describe_layout,
    note_lines,
    open_screen,
    progress_line,
)
from tests.support.fleet.scenes import drawn, scene, status


@pytest.mark.parametrize(
    "shown",
    [
        "amber  127.0.0.1:5",
        "global step 200 / 800",
        "25%",
        "about 1:35 to go",
        "1,234",
        "2.345",
        "5,000",
        "1.5 MB",
        "999 B",
        "40 (-2)",
        "last refusals in this term: learner-0 TOO_LATE",
        "quorum 2",
        "grace 0.125 s",
        "since the term began 12 s ago: up 1.5 MB, down 0 B, participation 98%, ",
        "measured H 24.5",
        "up, down, merged: in this term",
        "merged: contributions (-N pushes not merged)",
        "round 201 of fragment 9: collecting, 1 of 2 contributions",
        "round 201 has waited 12 s, quorum: 1 of 2: learner-2",
        "2.7183 at global step 150",
        "status pages: http://127.0.0.1:6/, http://127.0.0.1:7/",
    ],
)
def test_the_table_shows(shown: str) -> None:
    assert shown in drawn(scene())


def test_the_table_counts_the_restarts_of_a_process() -> None:
    header, row = (
        line for line in drawn(scene()).splitlines() if line.startswith(("learner ", "learner-0 "))
    )
    assert (header.split()[-1], row.split()[-1]) == ("restarts", "2")


def test_a_learner_that_is_drained_is_shown_so_once() -> None:
    seen = status()
    seen.learners[1].state = "drained"
    text = drawn(scene(status=seen, processes={"learner-10": ("drained", 0)}))
    row = next(line for line in text.splitlines() if line.startswith("learner-10 "))
    assert row.split()[1:3] == ["drained", "7"]


def test_learners_missing_from_the_snapshot_are_named_with_the_reason() -> None:
    seen = status()
    assert "snapshot" not in drawn(scene(status=seen))
    seen.snapshot.last = "1.200"
    assert "snapshot 1.200 is complete\n" in drawn(scene(status=seen)).replace(" \n", "\n")
    seen.snapshot.left_out["learner-2"] = "it has no directory for its part"
    shown = "snapshot 1.200 is complete, without learner-2 (it has no directory for its part)"
    assert shown in drawn(scene(status=seen))
    seen.snapshot.failure = "no learner is in it"
    assert "snapshot 1.200 failed: no learner is in it" in drawn(scene(status=seen))


def test_a_narrow_terminal_still_shows_every_number() -> None:
    console = Console(width=80, file=io.StringIO(), record=True)
    console.print(render(scene()))
    row = next(line for line in console.export_text().splitlines() if "learner-0 " in line)
    for part in ("live", "1,234", "2.345", "5,000", "1.5 MB", "999 B"):
        assert part in row


@pytest.mark.parametrize("width", range(12, 141, 4))
def test_a_narrow_terminal_drops_columns_and_cuts_no_value(width: int) -> None:
    seen = status()
    seen.learners[1].state = "disconnected"
    seen.learners[2].bytes_down = 456_000_000_000
    seen.learners[2].accepted, seen.learners[2].dropped = 12_345, 678
    processes = {"learner-10": ("restarting", 12), "learner-0": ("running", 0)}

    def table(columns: int) -> list[str]:
        console = Console(width=columns, file=io.StringIO(), record=True)
        console.print(LearnerTable(seen, processes))
        return [line.rstrip() for line in console.export_text().splitlines()]

    wide, narrow = table(1000), table(width)
    assert wide[0].split()[2:] == [
        "step", "loss", "tokens/s", "behind", "up", "down", "merged", "restarts",
    ]  # fmt: skip
    assert "disconnected, restarting" in wide[3]
    assert not any("…" in line for line in narrow)
    assert max(map(len, narrow)) <= width
    words = set(" ".join(wide).split())
    if width >= 48:
        assert set(" ".join(narrow).split()) <= words, "a value is there whole or not at all"
        assert "disconnected, restarting" in narrow[3]


def test_a_narrow_terminal_keeps_the_releases_if_they_differ() -> None:
    seen = status()
    seen.learners[0].release, seen.learners[1].release = "0.5.0", "[red]0.6.0"
    console = Console(width=48, file=io.StringIO(), record=True)
    console.print(LearnerTable(seen, {}))
    assert {"release", "0.5.0", "[red]0.6.0"} <= set(console.export_text().split())


def test_learner_that_left_is_not_shown_as_behind() -> None:
    seen = status()
    for state, shown in (("drained", "-"), ("left", "-"), ("gone", "24")):
        seen.learners[1].state, seen.learners[1].versions_behind = state, 24
        row = next(x for x in drawn(scene(status=seen)).splitlines() if x.startswith("learner-10 "))
        assert row.split()[5] == shown


@pytest.mark.parametrize(
    ("state", "accepted", "pending", "shown"),
    [
        ("collecting", [], [], "0 of 3"), ("collecting", ["a", "b"], [], "2 of 3"),
        ("suspended", ["a"], [], "1 of 3"), ("grace", [], [], "0 of 3"),
        ("pulling", ["a"], ["b", "c", "d"], "1 of 4"), ("merging", ["a", "b"], [], "2 of 2"),
    ],
)  # fmt: skip
def test_round_shows_the_quorum_as_its_target_before_any_pull(
    state: str, accepted: list[str], pending: list[str], shown: str
) -> None:
    seen = status()
    seen.quorum = 3
    del seen.rounds[:]
    seen.rounds.add(global_step=7, state=state, accepted=accepted, pending=pending)
    assert f"round 7 of fragment 0: {state}, {shown} contributions" in drawn(scene(status=seen))


def test_learners_stand_in_the_order_of_their_numbers_also_before_they_have_joined() -> None:
    text = drawn(scene())
    positions = [text.index(f"learner-{number} ") for number in (0, 2, 3, 10)]
    assert positions == sorted(positions)
    assert "waiting" in text[positions[2] :].splitlines()[0]


def test_of_many_learners_that_are_away_only_those_heard_last_have_a_row() -> None:
    def learner(name: str, state: str, age_s: float) -> admin_pb2.LearnerStatus:
        return admin_pb2.LearnerStatus(learner_id=name, state=state, heard_seconds_ago=age_s)

    pods = [learner(f"pod-{x}", "left" if x % 4 else "gone", x) for x in range(1032)]
    others = [learner("silent", "live", 5000), learner("learner-0", "gone", 5000)]
    console = Console(file=io.StringIO(), width=120)
    answer = admin_pb2.GetStatusResponse(learners=[*reversed(pods), *others])
    console.print(LearnerTable(answer, {"learner-0": ("waiting", 1)}))
    _, *rows, rest = console.file.getvalue().splitlines()
    names = [row.split()[0] for row in rows]
    assert names == ["learner-0", *(f"pod-{x}" for x in range(32)), "silent"]
    assert rest.startswith("earlier learners: 750 left, 250 gone;")


def test_unreachable_synchronizer_is_shown_without_an_error() -> None:
    away = scene(away_s=75.0)
    assert "synchronizer unreachable for 1:15, learners keep training" in drawn(away)
    assert "synchronizer unreachable for 1:15" in note_lines(away)


@pytest.mark.parametrize("phase", ["finishing", "draining", "ended"])
def test_stopping_synchronizer_is_not_shown_as_unreachable(phase: str) -> None:
    ending = scene(phase=phase, away_s=2.0)
    assert "away" not in drawn(ending)
    assert "keep training" not in drawn(ending)
    assert "unreachable" not in "".join(note_lines(ending))


def test_before_the_first_answer() -> None:
    nothing = scene(status=None, away_s=12.0)
    assert "amber  127.0.0.1:5  starting" in drawn(nothing)
    assert "waiting for the synchronizer to answer" in drawn(nothing)
    assert "away" not in drawn(nothing), "nothing has started yet"
    assert progress_line(nothing) == "starting: waiting for the synchronizer to answer"
    assert progress_line(scene(status=None, phase="draining")).startswith("draining: ")


def test_before_the_first_round_its_figures_are_a_dash() -> None:
    early = status()
    early.totals.Clear()
    assert "participation -, measured H -" in drawn(scene(status=early))


def test_the_last_loss_stays_when_the_learners_have_finished() -> None:
    ended = status()
    for learner in ended.learners:
        learner.state = "left"
    assert progress_line(scene(status=ended)).endswith("| all learners have left | loss 2.395")


def test_learners_that_have_died_are_not_said_to_have_left() -> None:
    ended = status()
    for learner, state in zip(ended.learners, ("left", "gone", "drained"), strict=True):
        learner.state = state
    assert progress_line(scene(status=ended)).endswith("| live 0/3 | loss 2.395")


@pytest.mark.parametrize(
    ("num_fragments", "interval", "global_steps", "ending"),
    [
        (4, 12, 0, "H = 12 inner steps"),
        (6, 6, 60, "instead of 12, with int2 up and int2 down; the synchronizer's log says why"),
        (24, 24, 60, "H = 24 inner steps instead of 12; the synchronizer's log says why"),
        (4, 24, 0, "H = 24 inner steps instead of 12; the synchronizer's log says why"),
    ],
)
def test_the_console_explains_an_h_that_the_first_join_has_changed(
    num_fragments: int, interval: int, global_steps: int, ending: str
) -> None:
    codec = "int2" if interval == 6 else "int4"
    layout = SimpleNamespace(num_parameters=1000, num_fragments=num_fragments)
    settled = types_pb2.RunSettings(sync_interval=interval, codec_up=codec, codec_down=codec)
    planned = RunSettings.from_recipe("fast", total_global_steps=global_steps)
    assert describe_layout(layout, settled, planned).endswith(ending)


def test_the_plain_lines_have_everything_that_matters() -> None:
    assert [progress_line(scene()), *note_lines(scene())] == [
        "global step 200/800 | about 1:35 to go | live 2/3 | loss 2.395 | tokens/s 5,000",
        "evaluation loss 2.7183 at global step 150",
        "round 201 has waited 12 s, quorum: 1 of 2: learner-2",
    ]


def test_the_progress_of_a_large_run_fits_on_one_line() -> None:
    large = admin_pb2.GetStatusResponse(
        state="running",
        seconds_left=95,
        role="leading",
        global_step=1_234_567,
        num_tokens=125 * 10**10,
        total_tokens=15 * 10**12,
    )
    large.warnings.add(reason="STALLED")
    large.curves.losses.add(value=3e-7)
    for _ in range(1000):
        large.learners.add(state="live", loss=3e-7, recent_loss=3e-7, tokens_per_second=1e6)
    line = progress_line(scene(status=large))
    assert line.endswith("live 1000/1000 | warnings 1 | loss 3e-07")
    assert len(f"00:00:00 {line}") <= 100
    console = Console(width=80, file=io.StringIO(), record=True)
    console.print(render(scene(status=large)))
    row = console.export_text().splitlines()[1]
    assert row.startswith("global step 1234567   tokens 1.25T / 15T ")
    assert row.endswith("8% about 1:35 to go")


@pytest.mark.parametrize(
    ("length", "progress", "source"),
    [
        (6400, "samples 1,600 / 6,400", "sources: dataset e3f1b052 100.0% (0.25 epochs)"),
        (0, "batches 1,600", "sources: stream e3f1b052 (batches) 100.0%\n"),
    ],
)
def test_a_run_of_passes_shows_its_progress_through_the_data(length, progress, source) -> None:
    passes = admin_pb2.PassesStatus(num_samples=1600, total_samples=length)
    running = admin_pb2.GetStatusResponse(state="running", global_step=7, passes=passes)
    running.data.sources.add(name="contents:e3f1b05255c4711a", length=length, share=1, epochs=0.25)
    assert progress_line(scene(status=running)).startswith(f"global step 7 | {progress} | ")
    text = drawn(scene(status=running))
    assert f"global step 7   {progress}" in text
    assert ("25%" in text) == bool(length)
    assert source in text


def test_a_fleet_without_learners_is_starting() -> None:
    empty = admin_pb2.GetStatusResponse(state="starting")
    empty.waits.add(subject="seed", reason="learners", detail="waiting for a learner", seconds=6)
    starting = scene(status=empty)
    assert progress_line(starting).startswith("starting: waiting for the first learner")
    assert note_lines(starting) == []
    assert "starting: waiting for a learner (6 s)" in drawn(starting)


@pytest.mark.parametrize(
    ("role", "state", "title"),
    [
        ("leading", "healthy", "healthy"),
        ("leading", "stalled", "needs attention"),
        ("following", "stalled", "needs attention"),
        ("leading", "of-a-later-release", "of-a-later-release"),
    ],
)
def test_the_third_line_is_the_verdict_of_the_synchronizer(
    role: str, state: str, title: str
) -> None:
    seen = status()
    seen.role = role
    seen.health.CopyFrom(admin_pb2.RunHealth(state=state, message="the [b]cause\x1b"))
    assert drawn(scene(status=seen)).splitlines()[2] == f"{title}: the [b]cause\\x1b"
    assert "cause" not in drawn(scene(status=seen, away_s=5.0))
    notes = note_lines(scene(status=seen))
    assert any("cause" in line for line in notes) == (state == "stalled")


def test_many_curves_and_sources_hide_neither_learners_nor_warnings() -> None:
    seen = status()
    seen.warnings.add(reason="STALLED", message="the remedy")
    seen.ClearField("curves")
    for name in (*(f"arc_{i}/accuracy" for i in range(511)), "loss"):
        seen.curves.evaluations.add(name=name, points=[{"value": 0.5}])
    for i in range(1000):
        seen.data.sources.add(name=f"source-{i}")
    lines = drawn(scene(status=seen)).splitlines()
    assert all(x in "".join(lines[:10]) for x in ("evaluation loss", "learner-10", "the remedy"))
    assert any("507 more" in line for line in lines)
    assert len(lines) < 30


def test_a_run_without_end_has_no_progress_bar() -> None:
    endless = status()
    endless.total_global_steps = 0
    endless.ClearField("seconds_left")
    second_line = drawn(scene(status=endless)).splitlines()[1]
    assert second_line.strip() == "global step 200"
    assert progress_line(scene(status=endless)).startswith("global step 200 |")


@pytest.mark.parametrize(
    ("phase", "state", "away_s"),
    [("running", "running", 3.0), ("draining", "running", 0.0), ("running", "draining", 0.0)],
)
def test_eta_does_not_count_on_while_nothing_moves(phase: str, state: str, away_s: float) -> None:
    seen = status()
    assert scene(status=seen).time_left == "about 1:35 to go"
    seen.state = state
    assert scene(status=seen, phase=phase, away_s=away_s).time_left == ""


def test_lines_where_the_console_is_no_terminal() -> None:
    lines: list[str] = []
    screen = open_screen(Console(file=io.StringIO()), lines.append)
    assert isinstance(screen, LineScreen)
    with screen:
        screen.show("hello")
        screen.tick(scene)
        screen.tick(scene)
    once = ["hello", progress_line(scene()), *note_lines(scene())]
    assert [x[9:] for x in lines] == once, "within one interval the second tick is silent"


def test_a_note_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("diloco_fleet.view.screen.LINE_INTERVAL_S", 0.0)
    lines: list[str] = []
    screen = LineScreen(lines.append)
    screen.tick(scene)
    lines.clear()
    screen.tick(scene)
    assert [x[9:] for x in lines] == [progress_line(scene())]


def test_a_reader_that_went_away_stops_nothing() -> None:
    def write(_: str) -> None:
        raise BrokenPipeError

    screen = LineScreen(write)
    screen.show("one")
    screen.show("two")


def test_a_table_where_the_console_is_a_terminal() -> None:
    out = io.StringIO()
    console = Console(file=out, force_terminal=True, width=120, _environ={"TERM": "xterm"})
    screen = open_screen(console, print)
    assert isinstance(screen, TableScreen)
    with screen:
        screen.tick(scene)
        screen.show("learner-0 died [again]")
    assert "learner-2" in out.getvalue()
    assert "learner-0 died [again]" in out.getvalue()


def test_sizes_and_durations() -> None:
    assert [size(n) for n in (0, 999, 1000, 2_500_000, 10**16)] == [
        "0 B", "999 B", "1.0 kB", "2.5 MB", "10.0 PB",
    ]  # fmt: skip
    assert [duration(s) for s in (0.4, 59, 60, 3723)] == ["0 s", "59 s", "1:00", "1:02:03"]


def test_a_message_as_plain_values() -> None:
    """Numbers stay numbers (JSON of protobuf makes texts of 64-bit ones).

    Unset fields and values that JSON cannot represent become None.
    """
    seen = status()
    seen.uptime_seconds = float("nan")
    values = to_plain(seen)
    assert values["uptime_seconds"] is None
    assert values["global_step"] == 200
    assert values["learners"][0]["loss"] == pytest.approx(2.345)
    assert values["learners"][1]["loss"] is None
    assert values["claim"] is None
    assert values["totals"]["pushes_by_reason"] == {}
    assert values["rounds"][0]["pending"] == ["learner-0"]


def test_leased_data_and_the_tokens_of_every_learner_are_shown():
    seen = status()
    assert "data:" not in shown_text(seen)
    seen.versions.add()
    seen.versions.add()
    seen.data.CopyFrom(
        admin_pb2.DataStatus(
            mode="leases", epoch=3, num_free=8, num_leased=96, num_merged=6600, num_returned=40
        )
    )
    first = seen.learners[0]
    first.tokens_processed, first.tokens_merged = 61_440, 100_000
    first.data_position, first.data_stop = 52, 64
    text = shown_text(seen)
    data = "data: epoch 3, 8 samples free, 96 on lease, 6,600 merged or skipped, 40 given back"
    assert data in text
    assert "learner-0 61,440 / 50,000 (sample 52, lease to 64)" in text
    for i in range(20):
        seen.learners.add(learner_id=f"x{i}", tokens_processed=1)
    assert "and 13 more" in shown_text(seen)


def test_table_shows_each_learners_merged_share() -> None:
    seen = admin_pb2.GetStatusResponse()
    seen.learners.add(learner_id="far", state="live", merged_share=0.46)
    assert any("far" in line and "46%" in line for line in shown_text(seen).splitlines())


def shown_text(seen: admin_pb2.GetStatusResponse) -> str:
    console = Console(file=io.StringIO(), width=400)
    console.print(render(scene(status=seen)))
    return console.file.getvalue()
