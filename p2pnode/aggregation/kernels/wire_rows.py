"""Emits the code by which a kernel reads the vectors of a short wire, with the bits of `arrays.vectors.from_wire`."""

from typing import Any

import numpy as np
from llvmlite import ir

from p2pnode.aggregation.kernels.llvm import Value, at, load_at, splat, type_index
from p2pnode.arrays.vectors import INT8_BLOCK, WireVector, length_of


def addresses(rows: list[WireVector]) -> list[int]:
    """Returns the address of each row's numbers, and then that of each row's scales. Only int8 has scales."""
    head = len(rows[0]) - length_of(rows[0])
    return [row.ctypes.data + offset for offset in (head, 0) for row in rows]


def load(code: Value, wire: np.dtype[Any], lanes: int, numbers: Value, scales: Value, index: Value) -> Value:
    """Emits code that reads so many `lanes` of finite numbers from `index` on, and returns them as float32."""
    element = ir.IntType(8 * wire.itemsize)
    words, floats = ir.VectorType(ir.IntType(32), lanes), ir.VectorType(ir.FloatType(), lanes)
    loaded = code.load(at(code, numbers, index, element), typ=ir.VectorType(element, lanes), align=1)
    if wire == np.int8:
        return code.fmul(code.sitofp(loaded, floats), _scales(code, scales, index, words))
    upper = code.shl(code.zext(loaded, words), words(16))
    if wire == np.uint16:
        return code.bitcast(upper, floats)
    # Not every CPU converts float16, so the exponent gets its new bias by hand. A subnormal number has none.
    magnitude = code.and_(code.zext(loaded, words), words(0x7FFF))
    normal = code.add(code.shl(magnitude, words(13)), words((127 - 15) << 23))
    subnormal = code.bitcast(code.fmul(code.sitofp(magnitude, floats), floats(2.0**-24)), words)
    bits = code.select(code.icmp_signed("<", magnitude, words(1 << 10)), subnormal, normal)
    return code.bitcast(code.or_(bits, code.and_(upper, words(1 << 31))), floats)


def _scales(code: Value, scales: Value, index: Value, words: Value) -> Value:
    """Returns the scale of each lane. The lanes lie in one block or in two."""

    blocks = (code.udiv(code.add(index, type_index(lane)), type_index(INT8_BLOCK)) for lane in (0, words.count - 1))
    first, last = (splat(code, load_at(code, scales, block, ir.FloatType()), words.count) for block in blocks)
    position = splat(code, code.trunc(code.urem(index, type_index(INT8_BLOCK)), words.element), words.count)
    is_in_first = code.icmp_signed("<", position, words([INT8_BLOCK - lane for lane in range(words.count)]))
    return code.select(is_in_first, first, last)
