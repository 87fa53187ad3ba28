"""Lists the codecs, which encode a member's update as bytes, under the names by which a genesis chooses one."""

from p2pnode.updates.codecs.codec import Codec
from p2pnode.updates.codecs.floats import Floats
from p2pnode.updates.codecs.integers import Integers

FLOATS = Floats()

CODECS: dict[str, Codec] = {
    "int2": Integers(4, coarseness=1.25, compressed_bits=2.0, refines=True),
    "int4": Integers(4),
    "int8": Integers(8),
    "float32": FLOATS,
    "sparse": Integers(4, coarseness=3.0, compressed_bits=1.5),
}
