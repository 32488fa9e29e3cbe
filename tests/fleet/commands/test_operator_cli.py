"""``diloco quorum``, ``drain``, ``rollback``: their requests and their output."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from decoupled_diloco.rpc.channel import MAX_MESSAGE_BYTES
from decoupled_diloco.v1 import admin_pb2 as pb
from diloco_fleet.admin.status import StatusClient
from diloco_fleet.run_files import FleetFile, RunFiles, hold_run
from synchronizer_server.leader.joining import MAX_LEARNERS
from tests.support.fleet.command_line import diloco
from tests.support.fleet.fake_admin import Admin, served
from tests.support.messages import lines_mention, mentions


def waits_for(*missing: str) -> list[pb.Wait]:
    """Returns the waits of a fleet below its quorum, and the short wait of a healthy round."""
    detail = f"not live: {', '.join(missing)}"
    return [
        pb.Wait(subject="round 17", reason="quorum", detail=detail, seconds=12.0),
        pb.Wait(subject="round 18", reason="pulling", detail="for a", seconds=0.2),
    ]


@pytest.fixture
def admin() -> Iterator[tuple[Admin, str]]:
    servicer = Admin()
    with served(servicer) as address:
        yield servicer, address


def test_the_quorum_is_shown_and_set(admin: tuple[Admin, str]) -> None:
    servicer, address = admin
    shown = diloco("quorum", "--address", address)
    assert (shown.exit_code, shown.output) == (0, "quorum 1, 2 learners live\n")
    assert not servicer.asked
    done = diloco("quorum", "set", "3", "--address", address)
    assert done.exit_code == 0
    assert mentions(done.output, "quorum 3", "2 learners", "waits")
    assert servicer.quorum == 3
    assert servicer.asked[0].request_id


def test_fleet_of_the_maximum_size_is_shown() -> None:
    """Its status is larger than any other message."""
    learners = [
        pb.LearnerStatus(
            learner_id=f"{i:05}", state="live", labels={"host": "h" * 256, "b": "b" * 256}
        )
        for i in range(MAX_LEARNERS)
    ]
    status = pb.GetStatusResponse(role="leading", quorum=1, learners=learners)
    assert status.ByteSize() > MAX_MESSAGE_BYTES
    servicer = Admin()
    servicer.GetStatus = lambda *_: status  # type: ignore[method-assign]
    with served(servicer) as address:
        shown = diloco("quorum", "--address", address)
        assert shown.output == f"quorum 1, {MAX_LEARNERS} learners live\n"
        client = StatusClient(address)
        assert len(client.status().learners) == MAX_LEARNERS
        client.close()


@pytest.mark.parametrize("words", [["3"], ["set"], ["set", "x"], ["set", "0"], ["set", "1", "2"]])
def test_malformed_quorum_sends_no_request(admin: tuple[Admin, str], words: list[str]) -> None:
    result = diloco("quorum", *words, "--address", admin[1])
    assert result.exit_code == 64
    assert result.stderr.startswith("error: CONFIG_INVALID: ")
    assert not admin[0].asked


def test_the_fleet_is_found_by_its_run_directory(
    admin: tuple[Admin, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert "RUN_NOT_FOUND" in diloco("quorum").stderr
    root = tmp_path / "runs" / "amber"
    root.mkdir(parents=True)
    FleetFile(
        run_id="amber", address=admin[1], pid=1, state="running", started=1.0, processes=()
    ).write(root / "fleet.json")
    with hold_run(RunFiles(root)):
        assert diloco("quorum").output.startswith("quorum 1")
    assert diloco("quorum", "--run-dir", str(root)).output.startswith("quorum 1")
    both = diloco("quorum", "--run-dir", str(root), "--address", admin[1])
    assert "CONFIG_CONFLICT" in both.stderr


def test_a_learner_is_asked_to_leave(admin: tuple[Admin, str]) -> None:
    servicer, address = admin
    done = diloco("drain", "a", "--reason", "new disk", "--address", address)
    assert done.exit_code == 0
    assert lines_mention(done.output.splitlines(), ("a", "leave"))
    assert (servicer.asked[0].learner_id, servicer.asked[0].reason) == ("a", "new disk")
    again = diloco("drain", "e", "--address", address)
    assert (again.exit_code, again.output) == (0, "e is drained already\n")
    assert mentions(diloco("drain", "d", "--address", address).output, "not connected", "retired")
    gone = diloco("drain", "z", "--address", address)
    assert lines_mention(gone.stderr.splitlines(), ("UNKNOWN_LEARNER", "z", "a"))
    assert gone.exit_code == 64, "a name that nobody has stays wrong, however often it is tried"


def test_rollback_waits_for_its_round(admin: tuple[Admin, str]) -> None:
    servicer, address = admin
    servicer.slow = 2
    done = diloco("rollback", "3", "--reason", "it went bad", "--address", address)
    assert done.exit_code == 0, done.output
    assert lines_mention(
        done.output.splitlines(), ("waiting", 3), ("fragment 3", "2.17", "abababababab")
    )
    assert {x.request_id for x in servicer.asked} == {servicer.asked[0].request_id}
    assert len(servicer.asked) == 3, "one order, asked for three times"


def test_waits_are_shown_when_they_change(admin: tuple[Admin, str]) -> None:
    servicer, address = admin
    servicer.slow = 3
    servicer.waits = [waits_for("c", "d"), waits_for("c", "d"), waits_for("d")]
    done = diloco("rollback", "3", "--reason", "it went bad", "--address", address)
    assert lines_mention(
        done.output.splitlines()[:-1],
        ("waiting", 3),
        (17, "12 s", "quorum", "not live: c, d"),
        (17, "12 s", "quorum", "not live: d"),
    )
    servicer.slow = 1
    servicer.waits = [waits_for("d")]
    done = diloco("snapshot", "--no-wait", "--address", address)
    assert (done.exit_code, done.stdout) == (0, "snapshot 2.17 has begun\n")
    assert lines_mention(
        done.stderr.splitlines(), ("waiting",), (17, "12 s", "quorum", "not live: d")
    )


def test_a_snapshot_without_a_round_is_given_up_with_the_reason(admin: tuple[Admin, str]) -> None:
    servicer, address = admin
    servicer.slow = 9
    servicer.waits = [waits_for("d")]
    late = diloco("snapshot", "--timeout", "0", "--address", address)
    assert late.exit_code == 75
    told = late.stderr.splitlines()[-1]
    assert mentions(told, "UNAVAILABLE", "0 s")
    assert mentions(told, 17, "12 s", "quorum", "not live: d")


def test_snapshot_names_missing_checkpoints_and_times_out(
    admin: tuple[Admin, str],
) -> None:
    servicer, address = admin
    part = pb.Wait(subject="snapshot 17", reason="snapshot", detail="for b", seconds=3.0)
    over = pb.SnapshotStatus(last="2.17", complete="2.17", participants=["a", "b"])
    servicer.snapshots = [pb.SnapshotStatus(pending="2.17"), over]
    servicer.waits = [[*waits_for("d"), part]]
    done = diloco("snapshot", "--address", address)
    assert lines_mention(done.stdout.splitlines(), ("2.17", "complete", "a, b"))
    assert mentions(done.stderr.splitlines()[-1], "snapshot 17", "3 s", "for b")
    servicer.snapshots = [pb.SnapshotStatus(pending="2.17")]
    servicer.waits = [[part]]
    late = diloco("snapshot", "--timeout", "0", "--address", address)
    assert late.exit_code == 75
    assert re.search(r"snapshot 2\.17.* 0 s.*background", late.stderr)


def test_failed_rollback_gives_the_reason(admin: tuple[Admin, str]) -> None:
    servicer, address = admin
    refused = diloco("rollback", "9", "--reason", "x", "--address", address)
    assert lines_mention(refused.stderr.splitlines(), ("error: STALE_BASE",))
    assert refused.exit_code == 75, "after the next rounds there is something to go back to"
    unknown = diloco("rollback", "99", "--reason", "x", "--address", address)
    assert lines_mention(unknown.stderr.splitlines(), ("error: UNKNOWN_FRAGMENT", 99))
    assert unknown.exit_code == 64, "the number is wrong, and no fault of ours"
    assert "--reason" in diloco("rollback", "3", "--address", address).stderr
    assert "--reason is empty" in diloco("rollback", "3", "--reason", " ").stderr
    servicer.slow = 9
    late = diloco("rollback", "3", "--reason", "x", "--timeout", "0", "--address", address)
    assert late.exit_code == 75
    assert mentions(late.stderr, "fragment 3", "0 s", "diloco status")


def test_unreachable_synchronizer_is_named() -> None:
    for command in (["quorum"], ["drain", "a"], ["rollback", "1", "--reason", "x"]):
        result = diloco(*command, "--address", "127.0.0.1:1")
        assert result.exit_code == 75
        assert re.search(r"UNAVAILABLE.*synchronizer.*127\.0\.0\.1:1\b", result.stderr)


def test_of_several_synchronizers_the_leader_is_asked() -> None:
    follower, leader = Admin("following"), Admin("leading")
    with served(follower) as first, served(leader) as second:
        addresses = f"127.0.0.1:1,{first},{second}"
        done = diloco("quorum", "set", "2", "--address", addresses)
        assert (done.exit_code, done.output) == (0, "quorum 2, 2 learners live\n")
        assert diloco("drain", "a", "--address", addresses).exit_code == 0
        assert len(leader.asked) == 2
        leader.role = "following"
        nobody = diloco("quorum", "set", "1", "--address", addresses)
        assert nobody.exit_code == 75
        assert f"UNAVAILABLE: no synchronizer of {addresses} leads now" in nobody.stderr
        assert (follower.quorum, leader.quorum) == (1, 2)


@pytest.mark.parametrize("text", ["0", "x", "1.5", str(2**32), "9" * 5000])
def test_quorum_out_of_range_is_refused_locally(text: str) -> None:
    done = diloco("quorum", "set", text, "--address", "127.0.0.1:1")
    assert done.exit_code != 0
    assert "CONFIG_INVALID" in done.output
    assert len(done.output) < 500
