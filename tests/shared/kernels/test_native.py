"""The C kernels give the bits of the NumPy reference, and refuse invalid arguments."""

from __future__ import annotations

import itertools
import sys

import numpy as np
import pytest

from decoupled_diloco.codecs import Codec
from decoupled_diloco.kernels import IMPLEMENTATION, Format, Kind, backend, bytes_of, reference
from decoupled_diloco.kernels.formats import Buffers
from decoupled_diloco.values.versions import SLAB, slab_digest
from tests.support.kernels import FLAVORS, FORMATS, awkward, blank, canonical, contents, native

TILE = 1024
LENGTHS = (1, 2, 15, 17, 31, 33, 127, 129, 255, 256, 257, 1023, 1024, 1025, 2048, 3 * TILE + 513)
FACTORS = np.array([1, 1, -1, 0, -0.0, 0.3, -2.5, 1e-40, 1e30], dtype=np.float32)
ONE = np.ones(1, dtype=np.float32)
OPTIMIZERS = {
    "sgd": (0.7, 0.0, 0.0, False),
    "momentum": (0.7, 0.9, 0.9, False),
    "nesterov": (0.7, 0.9, 0.9, True),
    "heloco": (1.1, 0.9, 0.9 * 0.1, True),
}
each_format = pytest.mark.parametrize("layout", FORMATS, ids=lambda x: Codec(x).name)


@pytest.fixture
def c():
    return native()


def pick(rng, options):
    return options[rng.integers(len(options))]


def plain(values) -> Buffers:
    return Buffers(Kind.FP32, 0, memoryview(bytearray()), bytes_of(values))


def coded(rng, layout: Format, length: int, flavor: str) -> Buffers:
    """Returns an unaligned vector. With the flavor ``bits``, no encoder would have written it."""
    vector = blank(layout, length, rng.integers(4))
    if flavor == "bits":
        vector.scales[:], vector.codes[:] = (rng.bytes(len(x)) for x in vector[2:])
    else:
        terms = ((plain(awkward(rng, length, flavor)), ONE),)
        reference.combine(terms, ONE, np.array([length]), 0, length, vector, None, None)
    return vector


def random_range(rng, length: int) -> tuple[int, int]:
    if rng.random() < 0.5:
        return 0, length
    edges = [*range(0, length, TILE), length]
    start, stop = sorted(rng.choice(edges, 2, replace=False).tolist())
    return start, stop


def combined(kernels, arguments, layout: Format, offset: int) -> dict[str, bytes]:
    ends = arguments[2]
    target = blank(layout, ends[-1], offset)
    residual, squares = np.full(ends[-1], 7, np.float32), np.full(len(ends), 7.0)
    kernels.combine(*arguments, target, residual, squares)
    found = {"target": contents(target), "residual": canonical(residual)}
    target, alone = blank(layout, ends[-1], offset), np.full(len(ends), 7.0)
    kernels.combine(*arguments, target, None, None)
    kernels.combine(*arguments, None, None, alone)
    assert (contents(target), canonical(alone)) == (found["target"], canonical(squares))
    return found | {"squares": canonical(squares)}


def test_the_package_uses_the_extension(c):
    assert (IMPLEMENTATION, backend.combine, backend.outer_step) == ("C", c.combine, c.outer_step)


@each_format
def test_encoding_and_decoding_equal_the_reference(c, layout):
    rng = np.random.default_rng(layout)
    for flavor in FLAVORS:
        for length in (pick(rng, LENGTHS), LENGTHS[-1]):
            rest = ONE, np.array([length]), 0, length
            for source, target in ((FORMATS[0], layout), (layout, FORMATS[0])):
                arguments = ((coded(rng, source, length, flavor), ONE),), *rest
                ours, theirs = (combined(x, arguments, target, length % 4) for x in (c, reference))
                assert ours == theirs, (flavor, length, source)


@pytest.mark.each_value
@each_format
@pytest.mark.parametrize("first", range(3))
def test_sums_over_segments_equal_the_reference(c, layout, first):
    rng = np.random.default_rng([1, first, *layout])
    for length in LENGTHS[first::3]:
        flavor, (start, stop) = pick(rng, ("normal", *FLAVORS)), random_range(rng, length)
        cuts = np.flatnonzero(rng.random(length) < pick(rng, (0, 0.003, 0.003, 0.05)))
        if length in (33, 257, 1025):
            cuts = np.arange(length)
        ends = np.union1d(cuts, [0, start, stop, length])[1:]
        count = rng.integers(1, 6)
        scale, *factors = (rng.choice(FACTORS, pick(rng, (1, len(ends)))) for _ in range(count + 1))
        formats = (*FORMATS[:2] * 5, *FORMATS)
        terms = tuple((coded(rng, pick(rng, formats), length, flavor), x) for x in factors)
        arguments = terms, scale, ends, start, stop
        ours, theirs = (combined(x, arguments, layout, length % 4) for x in (c, reference))
        assert ours == theirs, (flavor, length)


@pytest.mark.each_value
@each_format
@pytest.mark.parametrize(("kind", "num_floats"), [*((0, x) for x in (1, 2, 3, 4)), (1, 2)])
def test_sums_that_begin_in_fp32_or_bf16_equal_the_reference(c, layout, kind, num_floats):
    """The C kernels read such terms in one loop."""
    rng = np.random.default_rng([2, num_floats, *layout])
    for flavor in FLAVORS:
        length = pick(rng, LENGTHS[-8:])
        formats = (*[FORMATS[kind]] * num_floats, layout)[: num_floats + pick(rng, (0, 1, 1))]
        factors = (pick(rng, (ONE, ONE, rng.choice(FACTORS, 1))) for _ in formats)
        terms = tuple((coded(rng, x, length, flavor), next(factors)) for x in formats)
        arguments, target = (terms, ONE, np.array([length]), 0, length), pick(rng, FORMATS[:4])
        ours, theirs = (combined(x, arguments, target, length % 4) for x in (c, reference))
        assert ours == theirs, (flavor, length)


@each_format
def test_the_norms_of_one_vector_equal_the_reference(c, layout):
    """Those of integer levels come from the codes, unless a block is cut or may overflow."""
    rng = np.random.default_rng([3, *layout])
    for flavor, density in itertools.product(FLAVORS, (0, 0.005)):
        length = pick(rng, LENGTHS[-4:])
        ends = np.union1d(np.flatnonzero(rng.random(length) < density), [0, length])[1:]
        factors, scale = (rng.choice(FACTORS[:3], len(ends)) if density else ONE for _ in range(2))
        arguments = ((coded(rng, layout, length, flavor), factors),), scale, ends, 0, length
        ours, theirs = (combined(x, arguments, FORMATS[0], 0) for x in (c, reference))
        assert ours == theirs, (flavor, length)


@pytest.mark.parametrize(("kind", "code"), [(Kind.INT8, 0x80), (Kind.INT4, 0x00)])
def test_the_norm_of_the_lowest_levels_is_finite_exactly_if_they_are(c, kind, code):
    lowest, outcomes = 2.0 ** (kind.bits - 1), set()
    for kernels, exponent in itertools.product((c, reference), (-133, 0, *range(118, 128))):
        vector, squares = blank(Format(kind, TILE), TILE), np.zeros(1)
        vector.scales[:] = np.float32(2.0**exponent).tobytes()[2:]
        vector.codes[:] = bytes([code]) * len(vector.codes)
        kernels.combine(((vector, ONE),), ONE, np.array([TILE]), 0, TILE, None, None, squares)
        size = lowest * 2.0**exponent
        assert squares[0] == (TILE * size**2 if size < 2.0**128 else np.inf)
        outcomes.add(np.isfinite(squares[0]))
    assert outcomes == {True, False}


@pytest.mark.parametrize("offset", range(4))
def test_a_copy_keeps_every_bit_at_any_alignment(c, offset):
    rng = np.random.default_rng(offset)
    for kernels, length in itertools.product((c, reference), (0, *LENGTHS)):
        source, target = awkward(rng, length, "bits"), floats(offset + length)
        kernels.copy(source, target[offset:])
        assert target.tobytes() == bytes(4 * offset) + source.tobytes()
        data, room = rng.bytes(length + 1), bytearray(offset + length + 1)
        kernels.copy(memoryview(data)[1:], memoryview(room)[offset:-1])
        assert room == bytes(offset) + data[1:] + bytes(1)


@pytest.mark.each_value
@pytest.mark.parametrize("layout", [FORMATS[0], Format(Kind.INT4, 128), Format(Kind.INT8, 1024)])
@pytest.mark.parametrize(
    "case",
    [
        (SLAB - 1, 0, SLAB - 1, []),
        (SLAB, 0, SLAB, [0]),
        (2 * SLAB + 700, 0, 2 * SLAB + 700, [0, 1]),
        (3 * SLAB, SLAB, 3 * SLAB - TILE, [1]),
    ],
)
def test_digests_of_whole_slabs_equal_those_of_xxhash(c, layout, case):
    length, start, stop, slabs = case
    rng = np.random.default_rng([length, *layout])
    old = tuple(awkward(rng, length, flavor) for flavor in ("wide", "normal", "special"))
    vector = coded(rng, layout, length, "normal")
    arguments = ((plain(old[0]), ONE), (vector, ONE)), ONE, np.array([length]), start, stop
    for kernels in (c, reference):
        total, *new = (floats(length) for _ in range(4))
        found = [np.zeros((length // SLAB, 16), np.uint8) for _ in range(2)]
        kernels.combine(*arguments, plain(total), None, None, found[0])
        step = old, vector, OPTIMIZERS["nesterov"], start, stop
        kernels.outer_step(*step, tuple(new), blank(layout, length), found[1])
        for values, digests in zip((total, new[0]), found, strict=True):
            assert [x.tobytes() for x in digests] == [
                slab_digest(bytes_of(values[i * SLAB :][:SLAB])) if i in slabs else bytes(16)
                for i in range(len(digests))
            ]


@pytest.mark.each_value
@each_format
@pytest.mark.parametrize("form", OPTIMIZERS)
def test_the_outer_step_equals_the_reference(c, layout, form):
    rng = np.random.default_rng([len(form), ord(form[0]), *layout])
    outcomes = set()
    for flavor in FLAVORS:
        length = LENGTHS[-1] if flavor in ("normal", "bits") else pick(rng, LENGTHS)
        old = tuple(awkward(rng, length, flavor) for _ in range(3))
        gradient = coded(rng, pick(rng, FORMATS), length, flavor)
        span, results = random_range(rng, length), []
        for kernels in (c, reference):
            new = tuple(np.full(offset + length, 7, np.float32)[offset:] for offset in (0, 1, 4))
            update = blank(layout, length, length % 4)
            is_finite = kernels.outer_step(old, gradient, OPTIMIZERS[form], *span, new, update)
            results.append((is_finite, contents(update), *map(canonical, new)))
            assert is_finite == all(np.isfinite(x).all() for x in new)
        assert results[0] == results[1], (flavor, length)
        outcomes.add(results[0][0])
    assert outcomes == {True, False}


def aligned(length: int, alignment: int):
    """Returns zeros at an address that is a multiple of ``alignment``, but not of twice that."""
    room = floats(length + alignment // 2)
    return room[(alignment - room.ctypes.data) % (2 * alignment) // 4 :][:length]


@pytest.mark.parametrize("alignment", [32, 64], ids=["avx2", "avx512"])
def test_a_copy_to_aligned_memory_keeps_every_bit(c, alignment):
    rng = np.random.default_rng(alignment)
    for length in LENGTHS:
        source, room = awkward(rng, length, "bits"), aligned(length + 1, alignment)
        c.copy(source, room[:-1])
        assert room.tobytes() == source.tobytes() + bytes(4)


@pytest.mark.parametrize("flavor", FLAVORS)
@pytest.mark.parametrize("count", [1, 2, 5])
def test_the_merge_of_int4_pushes_equals_the_reference(c, flavor, count):
    """Whole tiles within one segment have loops of their own."""
    rng, length = np.random.default_rng([count, *flavor.encode()]), 6 * TILE + 513
    ends = np.array([2 * TILE, 3 * TILE + 70, 5 * TILE, length])
    for choices in (FACTORS, rng.random(8, np.float32)):
        scale, *factors = (rng.choice(choices, pick(rng, (1, len(ends)))) for _ in range(count + 1))
        formats = INT4, Format(Kind.INT2, 128)
        terms = tuple((coded(rng, pick(rng, formats), length, flavor), x) for x in factors)
        arguments, logged = (terms, scale, ends, 0, length), Format(Kind.INT8, 128)
        ours, theirs = (combined(x, arguments, logged, 1) for x in (c, reference))
        assert ours == theirs


@each_format
def test_a_residual_may_replace_the_one_that_is_owed(c, layout):
    rng, length = np.random.default_rng([4, *layout]), LENGTHS[-1]
    for flavor in FLAVORS:
        base, local, owed = (awkward(rng, length, x) for x in ("normal", flavor, "normal"))
        results = []
        for kernels, is_in_place in itertools.product((c, reference), (False, True)):
            own, target = owed.copy(), blank(layout, length)
            lost = own if is_in_place else floats(length)
            terms = tuple(zip(map(plain, (base, local, own)), (ONE, -ONE, 0.5 * ONE), strict=True))
            kernels.combine(terms, ONE, np.array([length]), 0, length, target, lost, None)
            results.append((contents(target), canonical(lost)))
        assert results == results[:1] * 4, flavor


@pytest.mark.each_value
@pytest.mark.parametrize("flavor", FLAVORS)
@pytest.mark.parametrize("num_normal", [0, SLAB - 700])
@pytest.mark.parametrize("alignment", [32, 64], ids=["avx2", "avx512"])
def test_the_fused_loops_of_int4_equal_the_reference(c, flavor, num_normal, alignment):
    """They need aligned outputs, and hand over to the general code within a slab."""
    rng, length = np.random.default_rng([num_normal, *flavor.encode()]), num_normal + LENGTHS[-1]
    old = tuple(
        np.concatenate([awkward(rng, num_normal, "normal"), awkward(rng, LENGTHS[-1], flavor)])
        for _ in range(3)
    )
    gradient = coded(rng, Format(Kind.INT8, 128), length, "normal" if num_normal else flavor)
    delta, rest = coded(rng, INT4, length, flavor), (ONE, np.array([length]), 0, length)
    terms, results = tuple(zip(map(plain, old), (ONE, -ONE, 0.3 * ONE), strict=True)), []
    for kernels in (c, reference):
        lost, total, *new = (aligned(length, alignment) for _ in range(5))
        push, update = blank(INT4, length, 1), blank(INT4, length, 3)
        digests = np.zeros((2, length // SLAB, 16), np.uint8)
        kernels.combine(terms, *rest, push, lost, None)
        kernels.combine((terms[0], (delta, ONE)), *rest, plain(total), None, None, digests[0])
        step = old, gradient, OPTIMIZERS["heloco"], 0, length
        is_finite = kernels.outer_step(*step, tuple(new), update, digests[1])
        vectors = map(canonical, (lost, total, *new))
        results.append((is_finite, contents(push), contents(update), *vectors))
        for values, found in zip((total, new[0]), digests, strict=True):
            assert found.tobytes() == slab_digest(bytes_of(values[:SLAB])) * len(found)
    assert results[0] == results[1]


# -- invalid arguments ----------------------------------------------------------------------------

N = 1500
INT4 = Format(Kind.INT4, 128)


def floats(length: int = N):
    return np.zeros(length, dtype=np.float32)


def unaligned():
    return np.zeros(4 * N + 1, dtype=np.uint8)[1:].view(np.float32)


def wrong_vectors() -> list[object]:
    good = blank(INT4, N)
    return [
        *(good._replace(kind=x) for x in (-1, len(Kind), 2**40, Kind.INT8, Kind.BF16)),
        *(good._replace(block=x) for x in (-128, 0, 1, 100, 2048, 64)),
        *(good._replace(scales=x) for x in (good.scales[1:], None)),
        *(
            good._replace(codes=x)
            for x in (good.codes[1:], np.zeros(2 * len(good.codes), "u1")[::2])
        ),
        plain(floats(N - 1)),
        plain(floats(N + 1)),
        plain(floats())._replace(block=128),
        list(good),
        good[:3],
    ]


def wrong_outputs() -> list[object]:
    good = blank(INT4, N)
    frozen = (good._replace(**{x: getattr(good, x).toreadonly()}) for x in ("scales", "codes"))
    return [*wrong_vectors(), *frozen]


def wrong_floats() -> list[object]:
    return [floats(N - 1), floats(N + 1), unaligned(), floats(2 * N)[::2], [0.0] * N]


WRONG_DIGESTS = [bytearray(16), b"", 0]
RANGES = {
    "start": [-TILE, 1, TILE, 2 * TILE, 2**63, 0.0],
    "stop": [-1, 1000, N + 1, 2 * TILE, None],
}


def assert_each_is_refused(function, valid: dict[str, object], wrong: dict[str, list]) -> None:
    function(*valid.values())
    for name, values in wrong.items():
        for value in values:
            with pytest.raises((ValueError, TypeError, BufferError, OverflowError)):
                function(*(valid | {name: value}).values())


def test_combine_refuses_invalid_arguments_and_releases_its_buffers(c):
    ends = np.array([700, N])
    valid = {
        "terms": ((blank(INT4, N), floats(2)),),
        "scale": ONE,
        "ends": ends,
        "start": 0,
        "stop": N,
        "target": blank(INT4, N),
        "residual": floats(),
        "squares": np.zeros(2),
        "digests": bytearray(),
    }
    factors = [floats(0), floats(3), bytes(5), unaligned()[:2], 1.0]
    all_ends = ([], [0, N], [N, N], [N + 1, N], [-1, N], [700, N - 1], [700, 2**62])
    wrong = RANGES | {
        "terms": [
            *((), None, (None,), ((blank(INT4, N),),), list(valid["terms"])),
            *((*valid["terms"], (x, ONE)) for x in wrong_vectors()),
            *(((blank(INT4, N), x),) for x in factors),
        ],
        "scale": factors,
        "ends": [*(np.array(x, dtype=np.int64) for x in all_ends), ends.astype(np.int32), None],
        "target": wrong_outputs(),
        "residual": [*wrong_floats(), bytes(4 * N)],
        "squares": [np.zeros(1), np.zeros(3), bytes(16)],
        "digests": WRONG_DIGESTS,
    }
    references = sys.getrefcount(ends)
    assert_each_is_refused(c.combine, valid, wrong)
    assert sys.getrefcount(ends) == references


def test_the_outer_step_refuses_invalid_arguments(c):
    valid = {
        "old": (floats(), floats(), floats()),
        "gradient": blank(INT4, N),
        "optimizer": OPTIMIZERS["nesterov"],
        "start": 0,
        "stop": N,
        "new": (floats(), floats(), floats()),
        "update": blank(INT4, N),
        "digests": bytearray(),
    }
    states = [
        *(
            tuple(x if i == at else floats() for i in range(3))
            for at in range(3)
            for x in wrong_floats()
        ),
        (floats(), floats()),
        np.zeros((3, N), dtype=np.float32),  # its rows exist only while they are referenced
        None,
    ]
    wrong = RANGES | {
        "old": states,
        "gradient": wrong_vectors(),
        "optimizer": [(0.7, 0.9, 0.9), ("fast", 0.9, 0.9, True), None],
        "new": [*states, (floats(), floats(), bytes(4 * N))],
        "update": wrong_outputs(),
        "digests": WRONG_DIGESTS,
    }
    assert_each_is_refused(c.outer_step, valid, wrong)


@pytest.mark.parametrize("flavor", FLAVORS)
def test_carrying_over_equals_the_reference(c, flavor):
    rng = np.random.default_rng(0)
    for length in LENGTHS:
        ours, pushed, published = (awkward(rng, length, flavor) for _ in range(3))
        theirs = ours.copy()
        c.carry_over(ours, pushed, published)
        reference.carry_over(theirs, pushed, published)
        assert canonical(ours) == canonical(theirs)


def test_carrying_over_refuses_invalid_arguments(c):
    valid = {name: floats() for name in ("values", "pushed", "published")}
    each = [floats(N - 1), floats(N + 1), floats(2 * N)[::2]]
    wrong = dict.fromkeys(valid, each) | {"values": [*each, bytes(4 * N)]}
    assert_each_is_refused(c.carry_over, valid, wrong)


@pytest.mark.parametrize("size", [1, 2, 7, 33, 64])
@pytest.mark.parametrize("shift", [0.25, -1e3, np.nan])
def test_elimination_gives_the_bits_of_the_reference(c, size, shift):
    factor = np.random.default_rng(size).standard_normal((size, size))
    ours = np.hstack([factor @ factor.T + shift * np.eye(size), np.eye(size)])
    theirs = ours.copy()
    assert c.eliminate(ours, size) == reference.eliminate(theirs, size) == (shift > 0)
    assert ours.tobytes() == theirs.tobytes()


def test_elimination_refuses_invalid_arguments(c):
    wrong = {"rows": [np.eye(3), np.eye(6, 3).T, bytes(144)], "size": [-3, 0, 2, 2**31 - 1]}
    assert_each_is_refused(c.eliminate, {"rows": np.eye(3, 6), "size": 3}, wrong)


def test_copy_refuses_invalid_arguments(c):
    """It copies bytes, so any alignment is valid."""
    either = [floats(N - 1), floats(N + 1), bytearray(4 * N + 1), floats(2 * N)[::2], [0.0] * N]
    wrong = {"source": either, "target": [*either, bytes(4 * N)]}
    assert_each_is_refused(c.copy, {"source": floats(), "target": floats()}, wrong)


@pytest.mark.parametrize("inner", [1, 7, 256, 600])
@pytest.mark.parametrize(("rounds", "atol"), [(False, 1e-3), (True, 2e-2)])
@pytest.mark.parametrize("order", "CF")
def test_matmul_gives_the_bits_of_the_reference(inner, rounds, atol, order):
    rng = np.random.default_rng(inner)
    for rows, columns in itertools.product((1, 8, 19), (1, 9, 32, 547)):
        left = rng.standard_normal((rows, inner), dtype=np.float32)
        right = rng.standard_normal((inner, columns), dtype=np.float32)
        ours, theirs = (np.full((rows, columns), np.nan, np.float32) for _ in range(2))
        left[8:16, :256] = 0
        left[2:3] *= 1e-20  # These two have products that underflow.
        right[:, 2:3] *= 1e-20
        left, right = left.copy(order), right.copy(order)
        native().matmul(left, right, ours, rounds)
        reference.matmul(left, right, theirs, rounds)
        assert ours.tobytes() == theirs.tobytes()
        np.testing.assert_allclose(ours, left @ right, atol=atol)


@pytest.mark.parametrize("order", "CF")
@pytest.mark.parametrize("shape", [(2, 5), (61, 300), (108, 260), (547, 12)])
def test_matmul_with_the_own_transpose_gives_the_bits_of_the_reference(shape, order):
    """Only one triangle is computed. The first rows are zero, so they are skipped too."""
    left = np.random.default_rng(shape).standard_normal(shape, dtype=np.float32).copy(order)
    left[: len(left) // 4, :256] = 0
    for right, rounds in itertools.product((left.T, left.T[:, :-1], left.T[:, ::2]), (0, 1)):
        ours, theirs = np.full((2, len(left), right.shape[1]), np.nan, np.float32)
        native().matmul(left, right, ours, rounds)
        reference.matmul(left, right, theirs, rounds)
        assert ours.tobytes() == theirs.tobytes()


def test_matmul_refuses_what_is_no_matrix_of_the_right_size():
    square = np.zeros((2, 2), np.float32)
    any_place = [square[:1], square[:, :1], square[:0], square[0], np.float16(square), b"", None]
    wrong = {"left": any_place, "right": any_place, "product": [*any_place, square.T]}
    assert_each_is_refused(native().matmul, {name: square.copy() for name in wrong}, wrong)
