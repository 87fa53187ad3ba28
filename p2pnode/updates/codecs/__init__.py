"""Lists the codecs, which encode a member's update as bytes, under the names by which a genesis chooses one."""

from p2pnode.updates.codecs.codec import Codec
from p2pnode.updates.codecs.floats import Floats
from p2pnode.updates.codecs.integers import Integers
from p2pnode.updates.codecs.sparse import LargestSigns

CODECS: dict[str, Codec] = {"int4": Integers(4), "int8": Integers(8), "float32": Floats(), "sparse": LargestSigns(12)}
