"""Names each part of a verified export that can decide an answer, but that no signature covers.

`verify-model` and `p2pnode.predict` both take their remarks from here, for one model and for a set. The module needs no
torch.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from p2pnode.node.rounds.certified.certificate import Verified

_ABSENT_SHOWN_MAX = 3

_STATISTICS = ("running_mean", "running_var")


@dataclass(frozen=True)
class Remark:
    """A Remark names some parts of an export, and says why the check does not vouch for them.

    Args:
        label: `unsigned` if the export has these parts and its exporter chose them. `without` if they are signed, and
            the loader must get them elsewhere.
    """

    label: Literal["unsigned", "without"]
    names: Sequence[str]
    reason: str

    def __str__(self) -> str:
        shown = self.names if self.label == "unsigned" else self.names[:_ABSENT_SHOWN_MAX]
        more = f" and {len(self.names) - len(shown)} more (see --json)" if len(shown) < len(self.names) else ""
        return f"{', '.join(shown)}{more}: {self.reason}"


def remarks(models: Iterable[Verified]) -> list[Remark]:
    """Returns the remarks on these models together. The names that concern the fewest models come first."""
    counts: dict[Remark, Counter[str]] = defaultdict(Counter)
    for model in models:
        for remark in _of_model(model):
            counts[replace(remark, names=())].update(remark.names)
    return [replace(kind, names=sorted(names, key=names.__getitem__)) for kind, names in counts.items() if names]


def _of_model(model: Verified) -> Iterator[Remark]:
    yield Remark(
        "without",
        [name for name in model.absent if name.endswith(_STATISTICS)],
        "the folder lacks these signed statistics. If training moved them, it gives other answers; export it again",
    )
    source = ("the base model" if model.adapter else "tied weights") + " or your own code" * bool(model.part)
    # Other buffers come first, because training may have changed them too.
    others = [name for name in model.absent if not name.endswith(_STATISTICS)]
    others.sort(key=lambda name: name.endswith(("weight", "bias")))
    yield Remark("without", others, f"signed, but the loader must take them from {source}")
    missing = "" if model.adapter else ". Nothing shows if one is missing, such as generation_config.json"
    yield Remark("unsigned", model.unsigned_files, f"check these as you would the model's code{missing}")
    yield Remark(
        "unsigned",
        model.unsigned_metadata,
        "metadata of the weights, which hold any scaler and the names of classes. An earlier release wrote the folder, "
        "or somebody edited it; export it again",
    )
    yield Remark("unsigned", model.uncovered, "each site has its own, so the exporter chose these weights")
