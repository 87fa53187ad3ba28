"""Lists the codecs, which encode a member's update as bytes, under the names by which a genesis chooses one."""

from p2pnode.updates.codecs.codec import Codec
from p2pnode.updates.codecs.floats import Floats
from p2pnode.updates.codecs.integers import Integers

FLOATS, _INT4 = Floats(), Integers(4)

CODECS: dict[str, Codec] = {
    "int2": Integers(4, coarseness=1.25, compressed_bits=2.0),
    "int4": _INT4,
    "int8": Integers(8),
    "float32": FLOATS,
    "sparse": Integers(4, coarseness=3.0, compressed_bits=1.5),
}

FINEST: dict[str, Codec] = CODECS | {"int2": _INT4}
"""The encoder with the finest steps that a member may use under each codec. Its blocks decode alike."""
