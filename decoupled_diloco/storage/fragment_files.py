"""The two kinds of file that hold a fragment: checkpoints and log entries.

A checkpoint is a safetensors file with a `FragmentState`. A log entry is a sealed line of JSON,
followed by the merged gradient of one round. Readers raise ``ValueError`` for damaged contents.
"""

import dataclasses
import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from io import BufferedIOBase
from typing import Any, Final, Self

import numpy as np
import xxhash

from decoupled_diloco import memory
from decoupled_diloco.codecs import Payload, get_codec
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.kernels import bytes_of
from decoupled_diloco.outer import FragmentState, OuterSettings, OuterStep
from decoupled_diloco.outer.state import are_extra_names
from decoupled_diloco.outer.step import Rule, Stepped
from decoupled_diloco.outer_registry import BUILT_IN, MissingOptimizerError
from decoupled_diloco.storage.store_format import LOG_FORMAT, seal, unseal
from decoupled_diloco.values.versions import Version

BLOCK_BYTES: Final = 1 << 12
"""Direct I/O needs addresses, offsets and sizes that are multiples of this."""
MIN_DIRECT_BYTES: Final = 1 << 20
"""Smaller files are written through the page cache."""

MAX_LINE_BYTES: Final = 4096
_SHA256_DIGITS: Final = 64


def checksum_of(parts: Iterable[Payload], *, like: str = "") -> str:
    """Returns the XXH3-128 of a file in hex, or its SHA-256 if ``like`` is one (store format 1)."""
    digest = hashlib.sha256() if len(like) == _SHA256_DIGITS else xxhash.xxh3_128()
    for part in parts:
        digest.update(part)
    return digest.hexdigest()


# -- checkpoints ----------------------------------------------------------------------------------


def encode_checkpoint(
    state: FragmentState, run_id: str, fragment: int, version: Version
) -> list[Payload]:
    """Returns the parts of a checkpoint: its header, then the memory of the vectors.

    The safetensors library would copy the vectors twice.
    """
    metadata = {
        "run": run_id,
        "term": str(version.term),
        "global_step": str(version.global_step),
        "fragment": str(fragment),
    }
    header: dict[str, object] = {"__metadata__": metadata}
    parts = []
    start = 0
    for name, vector in sorted(state.essential().items()):
        end = start + vector.nbytes
        header[name] = {"dtype": "F32", "shape": [len(vector)], "data_offsets": [start, end]}
        parts.append(bytes_of(vector))
        start = end
    text = json.dumps(header, sort_keys=True, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)  # aligns the vectors
    return [len(text).to_bytes(8, "little") + text, *parts]


def read_checkpoint(file: BufferedIOBase, num_bytes: int, checksum: str) -> FragmentState:
    """Reads a checkpoint that was written with this size and checksum."""
    data = _read_rest(file, num_bytes, checksum)
    start = 8 + int.from_bytes(data[:8], "little")
    vectors = {}
    try:
        for name, entry in json.loads(bytes(data[8:start])).items():
            if name == "__metadata__":
                continue
            first, end = entry["data_offsets"]
            vector = np.frombuffer(data[start + first : start + end], dtype=np.float32)
            vectors[name] = np.require(vector, requirements="A")  # the kernels need alignment
            if (entry["dtype"], entry["shape"]) != ("F32", [len(vectors[name])]):
                raise ValueError(f"{name} is not a float32 vector")
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"it is not the safetensors file of a fragment ({error})") from error
    if set(vectors) == {"published"}:
        return FragmentState.seeded(vectors["published"])
    extra = vectors.keys() - {"published", "residual", "momentum"}
    if len(vectors) - len(extra) != 3 or not are_extra_names(extra):
        raise ValueError(f"it holds the tensors {sorted(vectors)}")
    state = FragmentState.from_named(vectors)
    if (problem := state.problem()) is not None:
        raise ValueError(problem)
    return state


def _read_rest(file: BufferedIOBase, num_bytes: int, checksum: str) -> memoryview:
    start = file.tell()
    found = file.seek(0, 2) - start
    if found != num_bytes:
        raise ValueError(f"it has {start + found} bytes, {start + num_bytes} were written")
    data = memory.empty(num_bytes, np.uint8).data
    file.seek(start)
    if file.readinto(data) != num_bytes or checksum_of([data], like=checksum) != checksum:
        raise ValueError("its contents are not what was written (the checksum differs)")
    return data


# -- log entries ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class LogEntry:
    """One round of a fragment.

    Attributes:
        base: the version that the step starts from.
        result: the version that it produces.
        step: the merged gradient and the settings of the outer step.
        checksum: `checksum_of` the merged gradient.
    """

    base: Version
    result: Version
    step: OuterStep
    checksum: str

    def header(self) -> bytes:
        """Returns the sealed line that describes the entry.

        Before a large gradient, the line is padded to a disk block, so that direct I/O can write
        the gradient without copying it.
        """
        step = self.step
        facts = {
            "format": LOG_FORMAT,
            "base": _version_to(self.base),
            "result": _version_to(self.result),
            "optimizer": dataclasses.asdict(step.optimizer),
            "update_codec": step.update_codec.name,
            "gradient_codec": step.gradient_codec.name,
            "gradient_bytes": len(step.gradient),
            "gradient_checksum": self.checksum,
        }
        if step.rule is not None:
            facts |= {"rule": step.rule.optimizer, "numbers": dict(step.rule.numbers)}
        if len(step.gradient) >= MIN_DIRECT_BYTES:
            facts["padding"] = " " * (BLOCK_BYTES - len(seal({**facts, "padding": ""})))
        return seal(facts)

    def header_bytes(self) -> int:
        """Returns the size of `header`."""
        return BLOCK_BYTES if len(self.step.gradient) >= MIN_DIRECT_BYTES else len(self.header())

    @classmethod
    def parse(cls, header: bytes, gradient: Payload) -> Self:
        """Combines a `header` with its gradient, whose checksum the caller has verified."""
        facts = _unseal(header)
        try:
            step = OuterStep(
                gradient=gradient,
                gradient_codec=get_codec(facts["gradient_codec"]),
                optimizer=OuterSettings(**facts["optimizer"]),
                update_codec=get_codec(facts["update_codec"]),
                rule=_rule_in(facts),
            )
            base = _version_from(facts["base"])
            result = _version_from(facts["result"])
            return cls(base=base, result=result, step=step, checksum=facts["gradient_checksum"])
        except (DilocoError, KeyError, TypeError, OverflowError) as error:
            raise ValueError(f"it is not a log entry ({error})") from error

    def apply(self, state: FragmentState) -> FragmentState:
        """Returns the state after this entry. Raises as `repeat`."""
        return self.repeat(state).state

    def repeat(self, state: FragmentState) -> Stepped:
        """Takes the entry's step again.

        Raises:
            ValueError: that does not give its result.
            MissingOptimizerError: this process lacks its optimizer, and the entry may be intact.
        """
        try:
            stepped = self.step.apply(state)
        except MissingOptimizerError:
            raise
        except DilocoError as error:
            raise ValueError(error.message) from error
        if stepped.state.is_version(self.result):
            return stepped
        why = f"its outer step does not produce version {self.result}"
        if (rule := self.step.rule) is not None and rule.optimizer not in BUILT_IN:
            why += f", or the code of outer optimizer {rule.optimizer!r} differs from the writer's"
        raise ValueError(why)


def read_entry(file: BufferedIOBase) -> LogEntry:
    """Reads a log entry."""
    header = file.readline(MAX_LINE_BYTES)
    facts = _unseal(header)
    num_bytes = facts.get("gradient_bytes")
    checksum = facts.get("gradient_checksum")
    if type(num_bytes) is not int or not isinstance(checksum, str):
        raise ValueError("it is not a log entry (its gradient has no size or no checksum)")
    return LogEntry.parse(header, _read_rest(file, num_bytes, checksum))


def read_entry_base(file: BufferedIOBase) -> tuple[Version, int]:
    """Reads only the base of a log entry, and the size of its gradient in bytes."""
    header = file.readline(MAX_LINE_BYTES)
    return LogEntry.parse(header, b"").base, file.seek(0, 2) - len(header)


def _unseal(header: bytes) -> Mapping[str, Any]:
    try:
        return unseal(header, (LOG_FORMAT,))
    except DilocoError as error:
        raise ValueError(error.message) from error


def _rule_in(facts: Mapping[str, Any]) -> Rule | None:
    if "adam" in facts:  # Up to release 0.8.0, CGAD's numbers had a key of their own.
        facts = {"rule": "cgad", "numbers": facts["adam"]}
    if "rule" not in facts:
        return None
    numbers = {name: float(number) for name, number in dict(facts["numbers"]).items()}
    return Rule(optimizer=str(facts["rule"]), numbers=numbers)


def _version_to(version: Version) -> list[object]:
    return [version.term, version.global_step, version.digest.hex()]


def _version_from(value: list[Any]) -> Version:
    term, global_step, digest = value
    return Version(int(term), int(global_step), bytes.fromhex(digest))
