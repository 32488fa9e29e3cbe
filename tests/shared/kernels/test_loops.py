"""The compiled loops give the bits of plain formulas, and invalid arguments never reach them."""

import ctypes
import itertools
import mmap
from functools import partial

import numpy as np
import pytest

from decoupled_diloco.codecs import Codec
from decoupled_diloco.kernels import Coded, Format, Kind, Sum, Term, Units, backend, bytes_of
from decoupled_diloco.kernels.formats import TILE, Buffers
from decoupled_diloco.values.versions import SLAB, slab_digests
from tests.support import formulas
from tests.support.kernels import FLAVORS, FORMATS, awkward, blank, canonical, contents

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


class Compiled:
    """Calls the loops with the arguments of the formulas, for any range and any segments."""

    @staticmethod
    def combine(terms, scale, ends, start, stop, target, residual, squares):  # noqa: PLR0917
        vectors = np.array([vector.locate(int(ends[-1])) for vector, _ in terms])
        factors = np.array([np.resize(x, len(ends)) for x in (*(x for _, x in terms), scale)])
        arrays = (x.ctypes.data for x in (vectors, factors, ends))
        run = partial(backend.load().combine, len(terms), len(ends), *arrays)
        if squares is not None:
            squares[(ends > start) & (ends <= stop)] = 0
            run(0, 0, 0, 0, 0, squares.ctypes.data, start, stop)
        if target is not None:
            lost = 0 if residual is None else residual.ctypes.data
            run(*target.locate(int(ends[-1])), lost, 0, start, stop)

    @staticmethod
    def outer_step(old, gradient, optimizer, start, stop, new, update):  # noqa: PLR0917
        size = len(old[0])
        before, after = (tuple(x.ctypes.data for x in state) for state in (old, new))
        vectors = *before, *gradient.locate(size), *after, *update.locate(size)
        return backend.load().outer_step(*optimizer, *vectors, start, stop)


BOTH = (Compiled, formulas)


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
        formulas.combine(terms, ONE, np.array([length]), 0, length, vector, None, None)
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


@each_format
def test_encoding_and_decoding_equal_the_formulas(layout):
    rng = np.random.default_rng(layout)
    for flavor in FLAVORS:
        for length in (pick(rng, LENGTHS), LENGTHS[-1]):
            rest = ONE, np.array([length]), 0, length
            for source, target in ((FORMATS[0], layout), (layout, FORMATS[0])):
                arguments = ((coded(rng, source, length, flavor), ONE),), *rest
                ours, theirs = (combined(x, arguments, target, length % 4) for x in BOTH)
                assert ours == theirs, (flavor, length, source)


@pytest.mark.each_value
@each_format
@pytest.mark.parametrize("first", range(3))
def test_sums_over_segments_equal_the_formulas(layout, first):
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
        ours, theirs = (combined(x, arguments, layout, length % 4) for x in BOTH)
        assert ours == theirs, (flavor, length)


@pytest.mark.each_value
@each_format
@pytest.mark.parametrize(("kind", "num_floats"), [*((0, x) for x in (1, 2, 3, 4)), (1, 2)])
def test_sums_that_begin_in_fp32_or_bf16_equal_the_formulas(layout, kind, num_floats):
    """A sum that begins in fp32 has shorter tiles."""
    rng = np.random.default_rng([2, num_floats, *layout])
    for flavor in FLAVORS:
        length = pick(rng, LENGTHS[-8:])
        formats = (*[FORMATS[kind]] * num_floats, layout)[: num_floats + pick(rng, (0, 1, 1))]
        factors = (pick(rng, (ONE, ONE, rng.choice(FACTORS, 1))) for _ in formats)
        terms = tuple((coded(rng, x, length, flavor), next(factors)) for x in formats)
        arguments, target = (terms, ONE, np.array([length]), 0, length), pick(rng, FORMATS[:4])
        ours, theirs = (combined(x, arguments, target, length % 4) for x in BOTH)
        assert ours == theirs, (flavor, length)


@pytest.mark.parametrize("flavor", FLAVORS)
@pytest.mark.parametrize("kinds", ["fp32 fp32", "fp32 fp32 fp32", "fp32 int4", "int4", "int4 int4"])
def test_the_shortcuts_for_the_default_formats_equal_the_formulas(kinds, flavor):
    rng = np.random.default_rng(4)
    layouts = {"fp32": FORMATS[0], "int4": Format(Kind.INT4, 128)}
    length = 3 * TILE + 300
    ends = np.array([TILE + 700, length])
    for factors, target in itertools.product(((1, 1, 1), (1, -1, 0.3)), layouts.values()):
        vectors = [coded(rng, layouts[kind], length, flavor) for kind in kinds.split()]
        terms = tuple(zip(vectors, (ONE * x for x in factors), strict=False))
        ours, theirs = (combined(x, (terms, ONE, ends, 0, length), target, 1) for x in BOTH)
        assert ours == theirs, (factors, target)


@each_format
def test_the_norms_of_one_vector_equal_the_formulas(layout):
    """Those of integer levels are summed block by block."""
    rng = np.random.default_rng([3, *layout])
    for flavor, density in itertools.product(FLAVORS, (0, 0.005)):
        length = pick(rng, LENGTHS[-4:])
        ends = np.union1d(np.flatnonzero(rng.random(length) < density), [0, length])[1:]
        factors, scale = (rng.choice(FACTORS[:3], len(ends)) if density else ONE for _ in range(2))
        arguments = ((coded(rng, layout, length, flavor), factors),), scale, ends, 0, length
        ours, theirs = (combined(x, arguments, FORMATS[0], 0) for x in BOTH)
        assert ours == theirs, (flavor, length)


@pytest.mark.parametrize(("kind", "code"), [(Kind.INT8, 0x80), (Kind.INT4, 0x00)])
def test_the_norm_of_the_lowest_levels_is_finite_exactly_if_they_are(kind, code):
    lowest, outcomes = 2.0 ** (kind.bits - 1), set()
    for kernels, exponent in itertools.product(BOTH, (-133, 0, *range(118, 128))):
        vector, squares = blank(Format(kind, TILE), TILE), np.zeros(1)
        vector.scales[:] = np.float32(2.0**exponent).tobytes()[2:]
        vector.codes[:] = bytes([code]) * len(vector.codes)
        kernels.combine(((vector, ONE),), ONE, np.array([TILE]), 0, TILE, None, None, squares)
        size = lowest * 2.0**exponent
        assert squares[0] == (TILE * size**2 if size < 2.0**128 else np.inf)
        outcomes.add(np.isfinite(squares[0]))
    assert outcomes == {True, False}


@pytest.mark.parametrize("offset", range(4))
def test_a_copy_keeps_every_bit_at_any_alignment(offset):
    rng = np.random.default_rng(offset)
    for length in (0, *LENGTHS, (1 << 18) + 21):
        source, target = awkward(rng, length, "bits"), floats(offset + length)
        backend.copy(source, target[offset:])
        assert target.tobytes() == bytes(4 * offset) + source.tobytes()
        data, room = rng.bytes(length + 1), bytearray(offset + length + 1)
        backend.copy(memoryview(data)[1:], memoryview(room)[offset:-1])
        assert room == bytes(offset) + data[1:] + bytes(1)


@pytest.mark.parametrize("offset", [0, 1, 16, 63])
def test_one_call_streams_memory_of_any_sizes(offset):
    rng = np.random.default_rng(offset)
    sources = [rng.bytes(length) for length in (0, *LENGTHS)]
    rooms = [bytearray(offset + len(source) + 1) for source in sources]
    backend.stream([(memoryview(x)[offset:-1], y) for x, y in zip(rooms, sources, strict=True)])
    assert rooms == [bytes(offset) + source + bytes(1) for source in sources]


@pytest.mark.each_value
@pytest.mark.parametrize("layout", [FORMATS[0], Format(Kind.INT4, 128), Format(Kind.INT8, 1024)])
@pytest.mark.parametrize("length", [SLAB - 1, SLAB, 5 * SLAB + 700])
def test_digests_are_those_of_the_written_slabs(layout, length):
    rng = np.random.default_rng([length, *layout])
    old = tuple(awkward(rng, length, "normal") for _ in range(3))
    vector = coded(rng, layout, length, "normal")
    total, *new = (floats(length) for _ in range(4))
    of_sum = Sum(old[0], Coded(length, vector)).write_to(total)
    update = blank(layout, length)
    of_step = backend.outer_step(old, vector, OPTIMIZERS["nesterov"], tuple(new), update)
    for values, digests in ((total, of_sum), (new[0], of_step)):
        assert values[-100:].all()
        assert digests == b"".join(slab_digests(bytes_of(values)))


@pytest.mark.each_value
@each_format
@pytest.mark.parametrize("form", OPTIMIZERS)
def test_the_outer_step_equals_the_formulas(layout, form):
    rng = np.random.default_rng([len(form), ord(form[0]), *layout])
    outcomes = set()
    for flavor in FLAVORS:
        length = LENGTHS[-1] if flavor in ("normal", "bits") else pick(rng, LENGTHS)
        old = tuple(awkward(rng, length, flavor) for _ in range(3))
        gradient = coded(rng, pick(rng, FORMATS), length, flavor)
        span, results = random_range(rng, length), []
        for kernels in BOTH:
            new = tuple(np.full(offset + length, 7, np.float32)[offset:] for offset in (0, 1, 4))
            update = blank(layout, length, length % 4)
            is_finite = kernels.outer_step(old, gradient, OPTIMIZERS[form], *span, new, update)
            results.append((is_finite, contents(update), *map(canonical, new)))
            assert is_finite == all(np.isfinite(x).all() for x in new)
        assert results[0] == results[1], (flavor, length)
        outcomes.add(results[0][0])
    assert outcomes == {True, False}


@pytest.mark.parametrize("flavor", FLAVORS)
def test_the_shortcut_of_the_outer_step_equals_the_formulas(flavor):
    rng = np.random.default_rng(5)
    length = TILE + 300
    old = tuple(awkward(rng, length, flavor) for _ in range(3))
    gradient = coded(rng, Format(Kind.INT8, 128), length, flavor)
    results = []
    for kernels in BOTH:
        new = tuple(np.full(offset + length, 7, np.float32)[offset:] for offset in (0, 1, 4))
        update = blank(Format(Kind.INT4, 128), length, 1)
        is_finite = kernels.outer_step(
            old, gradient, OPTIMIZERS["nesterov"], 0, length, new, update
        )
        results.append((is_finite, contents(update), *map(canonical, new)))
    assert results[0] == results[1]


@pytest.mark.parametrize("flavor", FLAVORS)
@pytest.mark.parametrize("count", [1, 2, 5])
def test_the_merge_of_int4_pushes_equals_the_formulas(flavor, count):
    rng, length = np.random.default_rng([count, *flavor.encode()]), 6 * TILE + 513
    ends = np.array([2 * TILE, 3 * TILE + 70, 5 * TILE, length])
    for choices in (FACTORS, rng.random(8, np.float32)):
        scale, *factors = (rng.choice(choices, pick(rng, (1, len(ends)))) for _ in range(count + 1))
        formats = INT4, Format(Kind.INT2, 128)
        terms = tuple((coded(rng, pick(rng, formats), length, flavor), x) for x in factors)
        arguments, logged = (terms, scale, ends, 0, length), Format(Kind.INT8, 128)
        ours, theirs = (combined(x, arguments, logged, 1) for x in BOTH)
        assert ours == theirs


@each_format
def test_a_residual_may_replace_the_one_that_is_owed(layout):
    rng, length = np.random.default_rng([4, *layout]), LENGTHS[-1]
    for flavor in FLAVORS:
        base, local, owed = (awkward(rng, length, x) for x in ("normal", flavor, "normal"))
        results = []
        for kernels, is_in_place in itertools.product(BOTH, (False, True)):
            own, target = owed.copy(), blank(layout, length)
            lost = own if is_in_place else floats(length)
            terms = tuple(zip(map(plain, (base, local, own)), (ONE, -ONE, 0.5 * ONE), strict=True))
            kernels.combine(terms, ONE, np.array([length]), 0, length, target, lost, None)
            results.append((contents(target), canonical(lost)))
        assert results == results[:1] * 4, flavor


def fenced(data) -> memoryview:
    """Returns a copy of some bytes that ends where an inaccessible page begins."""
    size = -(-len(data) // mmap.PAGESIZE) * mmap.PAGESIZE
    pages = np.frombuffer(mmap.mmap(-1, size + mmap.PAGESIZE), np.uint8)
    fence = ctypes.c_void_p(pages[size:].ctypes.data)
    assert ctypes.CDLL(None).mprotect(fence, mmap.PAGESIZE, 0) == 0
    room = pages[size - len(data) : size].data
    room[:] = data
    return room


@each_format
def test_no_loop_reads_or_writes_beyond_a_vector(layout):
    """The process would crash."""
    rng = np.random.default_rng([5, *layout])
    for length in LENGTHS:
        given = coded(rng, layout, length, "normal")
        source, target = (Buffers(*layout, *map(fenced, given[2:])) for _ in range(2))
        values = (bytes_of(awkward(rng, length, "normal")) for _ in range(6))
        a, b, c, *new = (np.frombuffer(fenced(x), np.float32) for x in values)
        units = Units([length - length // 3, length // 3] if length > 2 else [length])
        total = Sum(Coded(length, source), Term(a, np.full(len(units), 0.5)), units=units)
        total.encode_to(Coded(length, target), b)
        backend.carry_over([(c, a, b)])
        backend.stream([(new[0], a)])
        assert backend.outer_step((a, b, c), source, OPTIMIZERS["nesterov"], tuple(new), target)
        assert np.isfinite(total.norms()).all()


# -- invalid arguments ----------------------------------------------------------------------------

N = 1500
INT4 = Format(Kind.INT4, 128)


def floats(length: int = N):
    return np.zeros(length, dtype=np.float32)


def wrong_vectors() -> list[object]:
    good = blank(INT4, N)
    return [
        *(good._replace(kind=x) for x in (-1, len(Kind), 2**40, Kind.INT8, Kind.BF16)),
        *(good._replace(block=x) for x in (-128, 0, 1, 100, 2048, 64)),
        *(good._replace(scales=x) for x in (good.scales[1:], good.scales[:0])),
        *(
            good._replace(codes=x)
            for x in (good.codes[1:], np.zeros(2 * len(good.codes), "u1")[::2])
        ),
        plain(floats(N - 1)),
        plain(floats(N + 1)),
        plain(floats())._replace(block=128),
    ]


def wrong_outputs() -> list[object]:
    good = blank(INT4, N)
    frozen = (good._replace(**{x: getattr(good, x).toreadonly()}) for x in ("scales", "codes"))
    return [*wrong_vectors(), *frozen]


def wrong_floats() -> list[object]:
    return [floats(N - 1), floats(N + 1), floats(2 * N)[::2]]


def assert_each_is_refused(function, valid: dict[str, object], wrong: dict[str, list]) -> None:
    function(*valid.values())
    for name, values in wrong.items():
        for value in values:
            with pytest.raises((ValueError, TypeError, BufferError)):
                function(*(valid | {name: value}).values())


def read_only():
    return np.frombuffer(bytes(4 * N), np.float32)


def test_a_sum_refuses_invalid_arguments():
    def encode(vector, sizes, target, residual):
        total = Sum(floats(), Coded(N, vector), units=Units(sizes))
        total.encode_to(Coded(N, target), residual)

    valid = {
        "vector": blank(INT4, N),
        "sizes": [700, N - 700],
        "target": blank(INT4, N),
        "residual": floats(),
    }
    wrong = {
        "vector": wrong_vectors(),
        "sizes": [[N - 1], [700, N], [N + 1, -2]],
        "target": wrong_outputs(),
        "residual": [*wrong_floats(), read_only()],
    }
    assert_each_is_refused(encode, valid, wrong)


def test_the_outer_step_refuses_invalid_arguments():
    valid = {
        "old": (floats(), floats(), floats()),
        "gradient": blank(INT4, N),
        "optimizer": OPTIMIZERS["nesterov"],
        "new": (floats(), floats(), floats()),
        "update": blank(INT4, N),
    }
    states = [
        *(
            tuple(x if i == at else floats() for i in range(3))
            for at in range(3)
            for x in wrong_floats()
        ),
        (floats(), floats()),
        None,
    ]
    wrong = {
        "old": states,
        "gradient": wrong_vectors(),
        "optimizer": [("fast", 0.9, 0.9, True), None],
        "new": [*states, (floats(), floats(), read_only())],
        "update": wrong_outputs(),
    }
    assert_each_is_refused(backend.outer_step, valid, wrong)


@pytest.mark.parametrize("flavor", FLAVORS)
def test_carrying_over_equals_the_formulas(flavor):
    rng = np.random.default_rng(0)
    jobs = [tuple(awkward(rng, length, flavor) for _ in range(3)) for length in LENGTHS]
    before = [values.copy() for values, _, _ in jobs]
    backend.carry_over(jobs)
    for (ours, pushed, published), theirs in zip(jobs, before, strict=True):
        formulas.carry_over(theirs, pushed, published)
        assert canonical(ours) == canonical(theirs)


def test_carrying_over_refuses_invalid_arguments():
    valid = {name: floats() for name in ("values", "pushed", "published")}
    each = [floats(N - 1), floats(N + 1), floats(2 * N)[::2]]
    wrong = dict.fromkeys(valid, each) | {"values": [*each, read_only()]}
    assert_each_is_refused(lambda *job: backend.carry_over([job]), valid, wrong)


def test_copy_refuses_invalid_arguments():
    """It copies bytes, so any alignment is valid."""
    either = [floats(N - 1), floats(N + 1), bytearray(4 * N + 1), floats(2 * N)[::2], [0.0] * N]
    wrong = {"source": either, "target": [*either, bytes(4 * N)]}
    assert_each_is_refused(backend.copy, {"source": floats(), "target": floats()}, wrong)
