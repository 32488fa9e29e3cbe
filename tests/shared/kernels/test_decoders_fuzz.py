"""Seeded fuzzing of everything that passes bytes from a peer or a disk to the kernels."""

import io
import json
import random
from collections import Counter

import numpy as np
import pytest

from decoupled_diloco.codecs import Codec, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Coded, Format, Kind, Sum, Term, Units, backend
from decoupled_diloco.kernels.formats import Buffers
from decoupled_diloco.outer import FragmentState, OuterSettings, OuterStep
from decoupled_diloco.storage.fragment_files import (
    LogEntry,
    checksum_of,
    encode_checkpoint,
    read_checkpoint,
    read_entry,
    read_entry_base,
)
from decoupled_diloco.storage.store_format import seal
from decoupled_diloco.values.versions import Version
from tests.support.kernels import FORMATS, blank, randn

SIZE = 300
STATE = FragmentState(published=randn(SIZE, 1), residual=randn(SIZE, 2), momentum=randn(SIZE, 3))
BASE = Version(1, 0, STATE.digest())
ODD_VALUES = (
    *(None, True, -1, 0, 1, 3, 4 * SIZE, 2**64, 10**400, 0.5, 390.0),
    *("", "fp32", "int4/16+zstd", [], [1], [1, 1201], [-4, 8], [1, 2, "zz"], {}, {"a": 1}),
)


def mutated(rng: random.Random, data: bytes) -> bytes:
    """Changes, removes or inserts some bytes, most often near the start."""
    result = bytearray(data)
    for _ in range(rng.choice([1, 1, 2, 8])):
        at = rng.randint(0, min(len(result), rng.choice([300, len(result)])))
        size = rng.choice([1, 1, 4, 64])
        removed, added = rng.choice([(size, size)] * 4 + [(size, 0), (0, size), (len(result), 0)])
        result[at : at + removed] = rng.randbytes(added)
    return bytes(result)


def variants(value: dict):
    """Yields a JSON object with each field, at any depth, left out or replaced by an odd value."""
    for key, field in value.items():
        yield {name: x for name, x in value.items() if name != key}
        inner = variants(field) if isinstance(field, dict) else ()
        yield from (value | {key: x} for x in (*ODD_VALUES, *inner))


def log_entry() -> LogEntry:
    codec = get_codec("int8")
    step = OuterStep(
        gradient=bytes(codec.encode(randn(SIZE))),
        gradient_codec=codec,
        optimizer=OuterSettings(learning_rate=0.7, momentum=0.9, nesterov=True),
        update_codec=get_codec("int4"),
    )
    result = Version(1, 1, step.apply(STATE).state.digest())
    return LogEntry(base=BASE, result=result, step=step, checksum=checksum_of([step.gradient]))


@pytest.mark.each_value
@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize("layout", FORMATS, ids=lambda x: Codec(x).name)
def test_a_damaged_payload_decodes_to_its_length_or_is_refused(layout, is_packed):
    codec, rng, outcomes = Codec(layout, is_packed), random.Random(str(layout)), Counter()
    for length in (1, 129, 1025, 2500):
        payload = bytes(codec.encode(randn(length)))
        for _ in range(25):
            claimed = rng.choice([length] * 6 + [0, length - 1, length + 1, 2 * length])
            # Unlike `bytes`, an array has no spare byte that would hide an overrun by one.
            data = np.frombuffer(mutated(rng, payload), dtype=np.uint8).copy().data
            try:
                vector = codec.view(data, claimed)
            except DilocoError as error:
                outcomes[error.reason] += 1
                continue
            outcomes["decoded"] += 1
            assert codec.decode(data, claimed).shape == (claimed,)
            is_finite = np.isfinite(Sum(vector).dense()).all()
            assert np.isfinite(Sum(vector).norms()).all() == is_finite
    assert set(outcomes) - {Reason.CORRUPT} == {"decoded", Reason.CODEC_MISMATCH}


def test_any_damage_to_a_log_entry_is_detected():
    entry, rng = log_entry(), random.Random(0)
    data = entry.header() + entry.step.gradient
    assert read_entry(io.BytesIO(data)).apply(STATE).is_version(entry.result)
    for damaged in sorted({mutated(rng, data) for _ in range(500)} - {data}):
        with pytest.raises(ValueError):
            read_entry(io.BytesIO(damaged))


def test_a_sealed_entry_with_odd_fields_gives_its_result_or_a_value_error():
    entry, outcomes = log_entry(), Counter()
    facts = json.loads(entry.header())
    del facts["checksum"]
    for variant in variants(facts):
        data = seal(variant) + entry.step.gradient
        try:
            state = read_entry(io.BytesIO(data)).apply(STATE)
        except ValueError:
            outcomes["refused"] += 1
            continue
        outcomes["read"] += 1
        assert state.is_version(entry.result)
        assert read_entry_base(io.BytesIO(data)) == (BASE, len(entry.step.gradient))
    assert outcomes["refused"] > outcomes["read"] > 0


def test_any_damage_to_a_checkpoint_is_detected():
    data, rng = b"".join(encode_checkpoint(STATE, "run", 0, BASE)), random.Random(0)
    assert read_checkpoint(io.BytesIO(data), len(data), checksum_of([data])).is_version(BASE)
    for damaged in sorted({mutated(rng, data) for _ in range(300)} - {data}):
        with pytest.raises(ValueError):
            read_checkpoint(io.BytesIO(damaged), len(data), checksum_of([data]))


@pytest.mark.usefixtures("without_garbage_collection")
def test_an_odd_checkpoint_with_a_valid_checksum_gives_a_usable_state_or_a_value_error():
    header, *vectors = encode_checkpoint(STATE, "run", 0, BASE)
    body, rng, step, outcomes = b"".join(vectors), random.Random(0), log_entry().step, Counter()
    texts = [json.dumps(x).encode() for x in variants(json.loads(header[8:]))] + [b"[" * 100_000]
    files = [len(x).to_bytes(8, "little") + x + body for x in texts]
    for data in files + [mutated(rng, header + body) for _ in range(300)]:
        try:
            state = read_checkpoint(io.BytesIO(data), len(data), checksum_of([data]))
        except ValueError:
            outcomes["refused"] += 1
            continue
        outcomes["read"] += 1
        assert len(step.apply(state).state.published) == SIZE
    assert outcomes["refused"] > outcomes["read"] > 0


def test_raw_calls_with_nearly_right_sizes_succeed_or_raise():
    rng = random.Random(0)
    outcomes = Counter()

    def near(number: int) -> int:
        return number if rng.random() < 0.96 else max(0, number + rng.choice([-1024, -1, 1, 1024]))

    def floats(length: int):
        return np.frombuffer(rng.randbytes(4 * near(length)), dtype=np.float32).copy()

    def vector(length: int):
        kind = rng.choice(list(Kind))
        layout = Format(kind, 0 if kind.bits > 8 else 2 ** rng.randint(1, 10))
        _, block, scales, codes = blank(layout, near(length), rng.randrange(4))
        scales[:], codes[:] = rng.randbytes(len(scales)), rng.randbytes(len(codes))
        return Buffers(near(kind), near(block), scales, codes)

    def encode(n: int) -> None:
        cuts = sorted(rng.sample(range(1, n), min(n - 1, rng.choice([0, 9]))))
        units = Units(np.diff([0, *cuts, near(n)]))
        factors = np.linspace(-1, 1, len(units))
        total = Sum(*(Term(Coded(n, vector(n)), factors) for _ in range(2)), units=units)
        total.squares()
        total.encode_to(Coded(n, vector(n)), rng.choice([floats(n), None]))

    def step(n: int) -> None:
        old, new = (tuple(floats(n) for _ in range(3)) for _ in range(2))
        backend.outer_step(old, vector(n), (0.7, 0.9, 0.9, True), new, vector(n))

    for _ in range(1000):
        n = rng.choice([1, 255, 1023, 1024, 1025, rng.randint(1, 3000)])
        for function in (encode, step):
            try:
                function(n)
                outcomes[function, "ran"] += 1
            except ValueError:
                outcomes[function, "refused"] += 1
    assert len(outcomes) == 4
    assert min(outcomes.values()) > 200
