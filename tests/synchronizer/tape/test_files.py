"""Tape files: damage is detected, a crash loses only its own write, disk errors are survived."""

import errno
import os
import shutil
import zlib

import pytest

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.v1.tape_pb2 import TapeFrame, TapeRecord, TapeRound, TapeTerm
from synchronizer_server.tape import recording as writer_module
from synchronizer_server.tape.frames import PREAMBLE, read_file
from synchronizer_server.tape.reader import Tape
from synchronizer_server.tape.recording import TapeWriter


def writer_of(folder, term=1, max_bytes=1 << 20, settings="{}"):
    header = TapeFrame(records=[TapeRecord(term=TapeTerm(term=term, settings_json=settings))])
    return TapeWriter(folder, term, header.SerializeToString(), max_bytes)


def payload(step, size=4):
    record = TapeRecord(round=TapeRound(global_step=step, digest=b"x" * size))
    return TapeFrame(records=[record]).SerializeToString()


def written(folder, steps, **options):
    writer = writer_of(folder, **options)
    assert all(writer.write(payload(step)) for step in steps)
    writer.close()
    return max(folder.iterdir())


def steps_of(records):
    return [x.round.global_step for x in records if x.HasField("round")]


def test_a_change_of_any_byte_is_refused(tmp_path):
    path = written(tmp_path, [1, 2, 3])
    whole = path.read_bytes()
    for at, byte in enumerate(whole):
        for other in {byte ^ 1, byte ^ 0x80, 0} - {byte}:
            path.write_bytes(whole[:at] + bytes([other]) + whole[at + 1 :])
            with pytest.raises(DilocoError, match="TAPE_CORRUPT") as caught:
                list(Tape(path))
    assert "after round 2" in caught.value.message


def test_removed_frame_is_detected(tmp_path):
    path, size = written(tmp_path, [1, 2, 3]), 12 + len(payload(1))
    whole = path.read_bytes()
    path.write_bytes(whole[: -2 * size] + whole[-size:])
    with pytest.raises(DilocoError, match="TAPE_CORRUPT"):
        list(Tape(path))


def test_a_file_that_ends_anywhere_gives_every_whole_frame(tmp_path):
    path, size = written(tmp_path, [1, 2, 3]), 12 + len(payload(1))
    whole = path.read_bytes()
    for lost in range(1, len(whole) + 1):
        path.write_bytes(whole[:-lost])
        expected = [step for step in (1, 2, 3) if (3 - step) * size >= lost]
        assert steps_of(read_file(path, lambda _: None)) == expected
    path.write_bytes(whole + bytes(100))
    tape = Tape(path)
    assert (steps_of(tape), tape.torn) == ([1, 2, 3], {path: len(whole)})


def test_terms_of_several_stores_are_one_tape_and_other_runs_are_not(tmp_path):
    written(tmp_path / "b", [1], term=9)
    written(tmp_path / "a", [2], term=10)
    assert steps_of(Tape(tmp_path / "a", tmp_path)) == [1, 2]
    written(tmp_path / "c", [1], term=9, settings='{"run_id": "other"}')
    with pytest.raises(DilocoError, match="RUN_MISMATCH"):
        list(Tape(tmp_path))


def test_missing_tape_and_newer_format_are_distinguished_from_damage(tmp_path):
    with pytest.raises(DilocoError, match="TAPE_NOT_FOUND"):
        Tape(tmp_path)
    later = PREAMBLE[:8] + (2).to_bytes(4, "little")
    (tmp_path / "x.tape").write_bytes(later + zlib.crc32(later).to_bytes(4, "little"))
    with pytest.raises(DilocoError, match="TAPE_TOO_NEW"):
        list(Tape(tmp_path))


@pytest.mark.parametrize(("waiting", "kept"), [(1000, [1, 2, 3, 4, 5]), (1, [1, 2, 3, 5])])
def test_a_full_disk_is_waited_out_in_bounded_memory(tmp_path, monkeypatch, caplog, waiting, kept):
    writer, real, room = writer_of(tmp_path), os.write, [5]
    assert writer.write(payload(1))

    def write(file, data):
        if file != writer._file:
            return real(file, data)
        if not room:
            raise OSError(errno.ENOSPC, "full")
        return real(file, data[: room.pop()])

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write)
        patch.setattr(writer_module, "MOST_WAITING_BYTES", waiting)
        assert not any(writer.write(payload(step)) for step in (2, 3, 4))
    assert steps_of(Tape(tmp_path)) == [1]
    assert writer.write(payload(5), sync=True)
    writer.close()
    assert steps_of(Tape(tmp_path)) == kept
    assert caplog.text.count("training continues") == 1


def test_deleted_tape_continues_in_a_new_file(tmp_path):
    writer = writer_of(tmp_path / "tape")
    writer.write(payload(1))
    shutil.rmtree(tmp_path / "tape")
    assert all(writer.write(payload(step), sync=True) for step in (2, 3))
    writer.close()
    assert steps_of(Tape(tmp_path)) == [3]


def test_at_its_bound_a_tape_keeps_its_beginning_and_its_end(tmp_path, caplog):
    for term in range(3):
        writer = writer_of(tmp_path, term + 1, max_bytes=100_000)
        for step in range(100 * term + 1, 100 * term + 101):
            writer.write(payload(step, 1000))
            assert sum(x.stat().st_size for x in tmp_path.iterdir()) <= 100_000
        writer.close()
    steps = steps_of(Tape(tmp_path))
    assert (steps[:40], steps[-30:]) == (list(range(1, 41)), list(range(271, 301)))
    assert "cannot be replayed" in caplog.text


@pytest.mark.parametrize("call", ["write", "fdatasync"])
def test_failed_file_is_replaced_only_once(tmp_path, monkeypatch, call):
    writer, real = writer_of(tmp_path), getattr(os, call)
    assert writer.write(payload(1), sync=True)

    def stale(file, *data):
        if file == writer._file and (is_away or writer._number == 1):
            raise OSError(errno.ESTALE, "stale")
        return real(file, *data)

    monkeypatch.setattr(os, call, stale)
    for step in range(2, 7):
        is_away = step < 6
        assert writer.write(payload(step), sync=True) is not is_away
    writer.close()
    assert (steps_of(Tape(tmp_path)), len(Tape(tmp_path).files)) == ([1, 2, 3, 4, 5, 6], 2)


def test_the_name_of_a_new_file_is_forced_to_the_disk_once(tmp_path, monkeypatch):
    writer, synced = writer_of(tmp_path / "tape"), []
    monkeypatch.setattr(os, "fsync", lambda file: synced.append(os.fstat(file).st_ino))
    assert all(writer.write(payload(step), sync=True) for step in (1, 2))
    writer.close()
    assert synced == [x.stat().st_ino for x in (tmp_path / "tape", tmp_path)]
