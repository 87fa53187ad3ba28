"""Decides when the proposals of `trimmed` travel as differences, and with how many bits."""

from p2pnode.aggregation import registry as rules
from p2pnode.config.settings.declaration import Choices, Need
from p2pnode.config.settings.needs import CONSENSUS, ROUNDS_CODE

CODECS = ("int4", "int8", "float32")


def shortest_codec(f: int) -> str:
    """With more than one liar, a sub-round contracts too little for the rounding error of four bits."""
    return "int4" if f <= 1 else "int8"


def resolved_codec(stated: str | None, f: int) -> str | None:
    """Returns the codec of the differences, or None for whole vectors. A change of members may have raised f."""
    return {"int4": shortest_codec(f), "int8": "int8"}.get(stated or "float32")


def default_codec(c: Choices) -> str | None:
    """Returns the codec of a new asynchronous network with a large model, if the bound on its rounding applies.

    Under reliable broadcast, a liar can make one node fetch a whole vector in each step. Beside peers that need only
    codes, that node would always be late.
    """
    codec = shortest_codec(c.facts.f)
    if c.wire is not None or c.broadcast == "reliable" or not allows(c | {"codec": codec}):
        return None
    return codec if c.rule is None or rules.find(c.rule).name in rules.TRIMMED_MEANS else None


def allows(c: Choices) -> bool:
    return all(need.holds(c) for need in NEEDS)


def _is_unchained(c: Choices) -> bool:
    return c.rounds or c.codec == "float32"


def _has_enough_bits(c: Choices) -> bool:
    is_running = not c.facts.new and c.facts.members is not None
    return _is_unchained(c) or is_running or resolved_codec(c.codec, c.facts.f) == c.codec


NEEDS = (
    Need(
        ROUNDS_CODE,
        lambda c: c.rounds or c.recipe == "trimmed",
        "nodes of {c.recipe} send whole vectors",
        (CONSENSUS, "choose --recipe trimmed", "choose --wire float16 instead"),
    ),
    Need(
        "differences",
        lambda c: c.rounds or c.codec in CODECS,
        f"trimmed has only the codecs {', '.join(CODECS)}",
        ("choose --codec int8",),
    ),
    Need(
        "wire",
        lambda c: c.rounds or c.wire in (None, "float32"),
        "--wire {c.wire} chooses another encoding",
        ("leave --wire out",),
    ),
    Need(
        "slices",
        lambda c: _is_unchained(c) or c.slices in (None, 1),
        "a difference needs the same weights in each step, and --slices sends others",
        ("leave --slices out",),
    ),
    Need(
        "circle",
        lambda c: _is_unchained(c) or c.circle is None,
        "a difference needs the same peers in each step, and --circle draws others",
        ("leave --circle out",),
    ),
    Need(
        "bits",
        _has_enough_bits,
        "with f = {c.facts.f}, its rounding could keep the models of trimmed apart",
        ("choose --codec int8",),
    ),
)
