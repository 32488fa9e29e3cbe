"""Reads a tape: the files of all terms of a run, from any of its synchronizers."""

import json
import os
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import msgspec

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.outer_registry import MissingOptimizerError
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.tape_pb2 import TapeRecord, TapeTerm
from synchronizer_server.compat.stores import FORMER_VALUES
from synchronizer_server.tape.frames import SUFFIX, read_file


class Tape:
    """The records of a run in term order. Each iteration reads the files again.

    Args:
        paths: tape files, or folders to search recursively.

    Attributes:
        files: the files, sorted by name.
        torn: byte offset of an incomplete last frame, by file; set once the file has been read.

    Raises:
        UsageError: TAPE_NOT_FOUND, RUN_MISMATCH.
    """

    def __init__(self, *paths: Path) -> None:
        found = [x for path in paths for x in _files_at(path)]
        self.files = sorted({x.resolve(): x for x in found}.values(), key=lambda x: x.name)
        for one, other in pairwise(self.files):
            if one.name == other.name:
                raise _twice(one, other)
        self.torn: dict[Path, int] = {}

    def __iter__(self) -> Iterator[TapeRecord]:
        """Yields every record. Each term's header is yielded once, before its other records.

        Raises:
            DilocoError: as `read_file`; RUN_MISMATCH for files of several runs.
        """
        term: TapeTerm | None = None
        step = 0
        holder = self.files[0]
        for path in self.files:
            for number, record in enumerate(self._read(path)):
                if record.HasField("term"):
                    if record.term == term:
                        continue
                    if term is not None:
                        _check_follows(term, record.term, path)
                    term = record.term
                    step = 0
                elif number == 0:
                    raise DilocoError(
                        Reason.TAPE_CORRUPT, f"{path} names no term; take another copy"
                    )
                elif record.HasField("round"):
                    if record.round.global_step <= step and path != holder:
                        raise _twice(holder, path)
                    step = record.round.global_step
                    holder = path
                yield record
        if term is None:
            raise UsageError(
                Reason.TAPE_NOT_FOUND,
                f"{self.files[0]} has no complete record: it is new or cut off; give another tape",
            )

    def _read(self, path: Path) -> Iterator[TapeRecord]:
        return read_file(path, lambda offset: self.torn.update({path: offset}))

    @property
    def first_term(self) -> TapeTerm:
        """The term with which the tape begins."""
        return next(iter(self)).term

    @property
    def settings(self) -> RunSettings:
        """Settings of the run in that term."""
        return settings_in(self.first_term)


def _files_at(path: Path) -> list[Path]:
    errors: list[OSError] = []
    walk = os.walk(path, onerror=errors.append)
    within = [Path(folder, x) for folder, _, names in walk for x in names if x.endswith(SUFFIX)]
    if found := list(filter(os.path.isfile, (path, *within))):
        return found
    advice = f"give a run directory, the store of a synchronizer, or a {SUFFIX} file"
    if denied := [x.filename for x in errors if isinstance(x, PermissionError)]:
        advice = f"you may not read {denied[0]}: check its permissions"
    elif not errors:
        advice += " (a run with --tape off has none, one with --tape-dir has it there)"
    raise UsageError(Reason.TAPE_NOT_FOUND, f"no tape is found at {path}; {advice}")


def _twice(one: Path, other: Path) -> UsageError:
    return UsageError(
        Reason.RUN_MISMATCH,
        f"{one} and {other} are copies or from two runs; give the files of one run once, under "
        "their own names",
    )


def settings_in(term: TapeTerm) -> RunSettings:
    """Returns the run's settings in a term, ignoring those unknown to this version.

    Raises:
        DilocoError: TAPE_CORRUPT.
    """
    try:
        values = dict(json.loads(term.settings_json))
        known = [x for x in settings_of(RunSettings) if x.name in values]
        for setting in known:
            msgspec.convert(values[setting.name], setting.kind)
        return RunSettings(**{**FORMER_VALUES, **{x.name: values[x.name] for x in known}})
    except MissingOptimizerError:
        raise
    except (ValueError, TypeError, RecursionError, msgspec.ValidationError) as error:
        raise DilocoError(
            Reason.TAPE_CORRUPT,
            f"the settings of term {term.term} cannot be read ({error}); take another copy",
        ) from error


def _check_follows(before: TapeTerm, term: TapeTerm, path: Path) -> None:
    ours = settings_in(before).run_id
    theirs = settings_in(term).run_id
    if ours != theirs or term.term <= before.term:
        raise UsageError(
            Reason.RUN_MISMATCH,
            f"term {term.term} of run {theirs!r} in {path} cannot follow term {before.term} of run "
            f"{ours!r}; give the files of one run, under their own names",
        )
