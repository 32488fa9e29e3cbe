"""Gives Numba pointers, and a type for 16 numbers that each operator handles at once.

LLVM maps these *lanes* to the registers of any processor. Its own vectorizer makes loops that take
up to twice as long, both to compile and to run. Lanes hold int32, fp32 or fp64. A plain number on
the right of an operator counts for each lane.

An intrinsic gets the types of its arguments. It returns its signature, and a function that
generates its code from their values.
"""

import operator
from collections.abc import Callable
from typing import Any, Final

from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic, lower_builtin, models, register_model, type_callable

from decoupled_diloco.kernels.formats import TILE

WIDTH: Final = 16

_Typed = tuple[Any, Callable[..., Any]]

_AHEAD_BYTES: Final = 2048
_ONE: Final = cgutils.int32_t(1)


class Lanes(types.Type):
    """The Numba type of `WIDTH` numbers."""

    def __init__(self, dtype: types.Number) -> None:
        self.dtype = dtype
        super().__init__(f"Lanes({dtype})")


@register_model(Lanes)
class _Register(models.PrimitiveModel):
    def __init__(self, manager: Any, lanes: Lanes) -> None:
        element = manager.lookup(lanes.dtype).get_value_type()
        super().__init__(manager, lanes, ir.VectorType(element, WIDTH))


def _spread(context: Any, builder: Any, value: Any, given: Any, lanes: Lanes) -> Any:
    """Returns lanes as they are, and repeats a number."""
    if isinstance(given, Lanes):
        return value
    zeros = context.get_value_type(lanes)(None)
    number = context.cast(builder, value, given, lanes.dtype)
    first = builder.insert_element(zeros, number, cgutils.int32_t(0))
    return builder.shuffle_vector(first, zeros, ir.VectorType(cgutils.int32_t, WIDTH)(None))


def _call(builder: Any, name: str, result: Any, *operands: Any, **options: Any) -> Any:
    kind = ir.FunctionType(result, [x.type for x in operands])
    return builder.call(
        cgutils.get_or_insert_function(builder.module, kind, name), operands, **options
    )


def _define(operation: Callable[..., Any], on_integers: str = "", on_floats: str = "") -> None:
    @type_callable(operation)
    def type_of(_: Any) -> Callable[..., Lanes | None]:
        return lambda left, right: left if isinstance(left, Lanes) else None

    @lower_builtin(operation, Lanes, types.Any)
    def generate(context: Any, builder: Any, signature: Any, values: Any) -> Any:
        lanes, given = signature.args
        instruction = getattr(builder, on_integers if lanes.dtype == types.int32 else on_floats)
        return instruction(values[0], _spread(context, builder, values[1], given, lanes))


_define(operator.add, "add", "fadd")
_define(operator.sub, "sub", "fsub")
_define(operator.mul, "mul", "fmul")
_define(operator.truediv, on_floats="fdiv")
_define(operator.and_, "and_")
_define(operator.lshift, "shl")
_define(operator.rshift, "ashr")


def _conversion(instruction: str, dtype: Any) -> Any:
    def convert(_: Any, given: Any) -> _Typed:
        result = Lanes(dtype) if isinstance(given, Lanes) else dtype

        def generate(context: Any, builder: Any, _: Any, values: Any) -> Any:
            return getattr(builder, instruction)(*values, context.get_value_type(result))

        return result(given), generate

    return intrinsic(convert)


bits_of: Final = _conversion("bitcast", types.int32)
from_bits: Final = _conversion("bitcast", types.float32)
to_floats: Final = _conversion("sitofp", types.float32)
to_doubles: Final = _conversion("fpext", types.float64)


@intrinsic
def repeat(_: Any, number: Any) -> _Typed:
    """Returns lanes that all hold a number."""

    def generate(context: Any, builder: Any, _: Any, values: Any) -> Any:
        return _spread(context, builder, values[0], number, Lanes(number))

    return Lanes(number)(number), generate


@intrinsic
def if_less(_: Any, left: Lanes, right: Any, then: Any, otherwise: Lanes) -> _Typed:
    """Returns ``then if left < right else otherwise`` for each lane. It compares integers."""

    def generate(context: Any, builder: Any, _: Any, values: Any) -> Any:
        bound = _spread(context, builder, values[1], right, left)
        chosen = _spread(context, builder, values[2], then, otherwise)
        return builder.select(builder.icmp_signed("<", values[0], bound), chosen, values[3])

    return otherwise(left, right, then, otherwise), generate


@intrinsic
def largest_of(_: Any, lanes: Lanes) -> _Typed:
    """Returns the largest of the integers."""
    name = f"llvm.vector.reduce.smax.v{WIDTH}i32"
    return types.int32(lanes), lambda _, builder, __, x: _call(builder, name, cgutils.int32_t, *x)


def _adding(*liberties: str) -> Any:
    def add(_: Any, first: Any, lanes: Lanes) -> _Typed:
        def generate(_: Any, builder: Any, __: Any, values: Any) -> Any:
            name = f"llvm.vector.reduce.fadd.v{WIDTH}f64"
            return _call(builder, name, ir.DoubleType(), *values, fastmath=liberties)

        return first(first, lanes), generate

    return intrinsic(add)


add_in_order: Final = _adding()
"""Adds fp64 lanes to a number, one after the other."""
add_in_any_order: Final = _adding("reassoc")


@intrinsic
def pointer_to(_: Any, address: Any, dtype: Any) -> _Typed:
    """Returns a pointer to the elements from an address on."""
    pointer = types.CPointer(dtype.dtype)

    def generate(context: Any, builder: Any, _: Any, values: Any) -> Any:
        return builder.inttoptr(values[0], context.get_value_type(pointer))

    return pointer(types.int64, dtype), generate


@intrinsic
def new_tile(_: Any) -> _Typed:
    """Returns a pointer to fp32 [`TILE`] on the stack. Lanes may reach beyond its end."""

    def generate(_: Any, builder: Any, *__: Any) -> Any:
        tile = cgutils.alloca_once(builder, ir.FloatType(), TILE + WIDTH)
        tile.align = 4 * WIDTH
        return tile

    return types.CPointer(types.float32)(), generate


def _locate(builder: Any, pointer: Any, index: Any) -> Any:
    lanes = ir.VectorType(pointer.type.pointee, WIDTH)
    return builder.bitcast(builder.gep(pointer, [index]), lanes.as_pointer())


def _is_part(builder: Any, count: Any) -> Any:
    return builder.icmp_signed("<", count, count.type(WIDTH))


@intrinsic
def load(_: Any, pointer: Any, index: Any, count: Any) -> _Typed:
    """Returns up to ``count`` elements from an index on, and then zeros. Integers become int32."""
    dtype = pointer.dtype
    lanes = Lanes(types.int32 if isinstance(dtype, types.Integer) else dtype)

    def generate(context: Any, builder: Any, _: Any, values: Any) -> Any:
        source = _locate(builder, *values[:2])
        result = cgutils.alloca_once(builder, source.type.pointee)
        # LLVM's masked loads and stores are slow on ARM, and its version 22 miscompiles some.
        with builder.if_else(_is_part(builder, values[2]), likely=False) as (part, whole):
            with part:
                room = cgutils.alloca_once(builder, source.type.pointee, zfill=True)
                cgutils.raw_memcpy(builder, room, source, values[2], dtype.bitwidth // 8)
                builder.store(builder.load(room), result)
            with whole:
                builder.store(builder.load(source, align=1), result)
        if dtype == lanes.dtype:
            return builder.load(result)
        widen = builder.sext if dtype.signed else builder.zext
        return widen(builder.load(result), context.get_value_type(lanes))

    return lanes(pointer, types.int64, types.int64), generate


def _storing(*, bypasses_caches: bool) -> Any:
    def store(_: Any, pointer: Any, index: Any, count: Any, lanes: Lanes) -> _Typed:
        def generate(context: Any, builder: Any, _: Any, values: Any) -> None:
            target = _locate(builder, *values[:2])
            value = builder.trunc(values[3], target.type.pointee)
            is_rare = is_part = _is_part(builder, values[2])
            if bypasses_caches:
                misalignment = builder.ptrtoint(target, ir.IntType(4))
                is_rare = builder.or_(is_part, cgutils.is_true(builder, misalignment))
            with builder.if_else(is_rare, likely=False) as (rare, usual):
                with rare:
                    count = builder.select(is_part, values[2], values[2].type(WIDTH))
                    room = cgutils.alloca_once_value(builder, value)
                    cgutils.raw_memcpy(builder, target, room, count, pointer.dtype.bitwidth // 8)
                with usual:
                    written = builder.store(value, target, align=16 if bypasses_caches else 1)
                    if bypasses_caches:
                        written.set_metadata("nontemporal", builder.module.add_metadata([_ONE]))

        return types.void(pointer, types.int64, types.int64, lanes), generate

    return intrinsic(store)


store: Final = _storing(bypasses_caches=False)
"""Writes up to ``count`` lanes from an index on. Integers lose their upper bits."""
stream: Final = _storing(bypasses_caches=True)
"""Like `store`, but past the caches, so that the memory need not be read first."""


@intrinsic
def finish_streams(_: Any) -> _Typed:
    """Makes what was streamed visible to other threads."""

    def generate(_: Any, builder: Any, *__: Any) -> None:
        builder.fence("seq_cst")

    return types.void(), generate


@intrinsic
def prefetch(_: Any, pointer: Any, index: Any) -> _Typed:
    """Starts to fetch memory some way after an element. It need not exist."""

    def generate(_: Any, builder: Any, __: Any, values: Any) -> None:
        here = _locate(builder, *values)
        ahead = cgutils.pointer_add(builder, here, _AHEAD_BYTES, cgutils.voidptr_t)
        to_read_into_l1 = map(cgutils.int32_t, (0, 3, 1))
        _call(builder, "llvm.prefetch.p0", ir.VoidType(), ahead, *to_read_into_l1)

    return types.void(pointer, types.int64), generate
