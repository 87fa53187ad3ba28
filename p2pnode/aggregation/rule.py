"""Rules and pre-aggregations as data: names, parameters, bounds and kernels. Imports no torch."""

from __future__ import annotations  # so that `inspect.signature` needs none of the types that load torch

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from importlib import import_module
from math import ceil, comb, inf
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from p2pnode.aggregation import resilience
from p2pnode.aggregation.resilience import Constant
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import import_object
from p2pnode.protocols.committee import Bound, gathering

if TYPE_CHECKING:
    from p2pnode.aggregation.rules.points import RuleResult, WeightedPoints

SUBSETS_MAX = 30_000
"""Most subsets that a rule may search. The 20349 of q = 21, f = 5 take half a second."""

ARGUMENTS = ("f", "own", "centre", "seed", "keep")
"""What a kernel may take besides the vectors."""

BROADCAST_KINDS = ("plain", "signed-echo", "reliable")
"""The broadcasts for which each rule states its bound."""

_AS_STRONG_AS = {"shown": "plain", "direct-echo": "signed-echo"}
"""Other broadcasts, and one of those with the same guarantees for a rule."""


class Inputs(NamedTuple):
    """The number of vectors a rule needs: factor·f + offset for f ≥ 1, and one for f = 0."""

    factor: int
    offset: int

    def __call__(self, f: int) -> int:
        return self.factor * f + self.offset if f else 1

    def bound(self, source: str) -> Bound:
        """The committees in which a member gathers enough vectors. Claims no agreement."""
        return gathering(self.factor, self.offset, source)


@dataclass(frozen=True, slots=True)
class Parameter:
    """A number > 0 that may follow the name of a rule: "name=number,number". Default None leaves it to the kernel."""

    name: str
    meaning: str
    default: float | None = None
    whole: bool = False

    def parse(self, part: str, text: str) -> float:
        """The number, given for the rule `part`.

        Raises:
            ConfigError: not a finite number above 0, or not whole.
        """
        try:
            value = int(text) if self.whole else float(text)
        except ValueError:
            value = 0
        if not 0 < value < inf:
            kind = "a whole number" if self.whole else "a number"
            raise ConfigError(
                f"{part}={text}: not {self.meaning}", remedy=f"choose {kind} above 0", code="rule.invalid-parameter"
            )
        return int(value) if self.whole or value == int(value) else value


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """The common fields of rules and pre-aggregations.

    Args:
        name: its name in settings, logs and results.
        aliases: its names in the literature and in ByzFL.
        kernel: "module:function" in this package, which takes `WeightedPoints`, or rows if the module is `coordinate`
            or `rotated`. For plug-ins "package.module:function", and for the user's own "FILE.py:function", which take
            (n, d) vectors.
        arguments: further arguments of the kernel: "f", "own", "centre", "seed", and "keep", which is n − f.
        parameters: numbers that users may set.
        values: parameter → number, where it is not the default.
        source: its definition.
        summary: one line for users.
    """

    name: str
    aliases: tuple[str, ...] = ()
    kernel: str
    arguments: tuple[str, ...] = ()
    parameters: tuple[Parameter, ...] = ()
    values: Mapping[str, float | None] = field(default_factory=dict)
    source: str
    summary: str

    def set_to(self, texts: Sequence[str]) -> Self:
        """This part with its first parameters set, and with those that are not the default in its name.

        Raises:
            ConfigError: too many numbers, or an invalid one.
        """
        if len(texts) > len(self.parameters):
            takes = "; ".join(f"{each.name}, {each.meaning}" for each in self.parameters) or "no number"
            raise ConfigError(
                f"{self.name}={','.join(texts)}: it takes {takes}",
                remedy="remove the rest",
                code="rule.too-many-parameters",
            )
        numbers = [each.parse(self.name, text) for each, text in zip(self.parameters, texts, strict=False)]
        while numbers and numbers[-1] == self.parameters[len(numbers) - 1].default:
            numbers.pop()
        if not numbers:
            return self
        values = {each.name: number for each, number in zip(self.parameters, numbers, strict=False)}
        return replace(self, name=f"{self.name}={','.join(map(repr, numbers))}", values=values)

    @property
    def is_foreign(self) -> bool:
        """Whether the kernel is a plug-in's or the user's own. It returns a vector, and not which rows are in it."""
        return "." in self.kernel.rpartition(":")[0]

    @property
    def rotates(self) -> bool:
        """Whether it acts on the vectors' coordinates in a `Basis`, and not on their values."""
        return self.kernel == "rotated:trimmed_mean"

    def run(self, points: WeightedPoints, given: Mapping[str, Any]) -> Any:  # noqa: ANN401  points or a result
        """Call the kernel with its arguments, taken from `given`."""
        module, _, function = self.kernel.rpartition(":")
        given = {**given, "keep": len(points) - given["f"]}
        arguments = {name: given[name] for name in self.arguments} | self._settings()
        if self.is_foreign:
            from p2pnode.aggregation.rows import stack_rows  # needs torch

            vectors = stack_rows(points.vectors)
            vector = import_object(self.kernel, "rule")(vectors, **arguments)
            found = getattr(vector, "shape", type(vector).__name__)
            if found != vectors[0].shape:
                raise ConfigError(
                    f"{self.name}: it returned {found}",
                    remedy=f"return a ({vectors.shape[1]},) tensor",
                    code="rule.wrong-shape",
                )
            return points.each(vector.to(vectors))
        kernel = getattr(import_module(f"p2pnode.aggregation.rules.{module}"), function)
        if self.kernel == "coordinate:mean":
            return points.mean_of(range(len(points)))
        if module == "coordinate":
            return points.by_coordinate(partial(kernel, **arguments))
        if self.rotates:
            return points.each(kernel(points.vectors, basis=given.get("basis"), **arguments))
        return kernel(points, **arguments)

    def _settings(self) -> dict[str, float | None]:
        return {each.name: self.values.get(each.name, each.default) for each in self.parameters}


@dataclass(frozen=True, slots=True, kw_only=True)
class PreAggregation(Part):
    """A step that replaces the gathered vectors before a rule runs.

    Args:
        keeps_rows: whether output i belongs to input i, so that the member's own vector stays known. Otherwise each
            output is the mean of `s` inputs.
    """

    keeps_rows: bool = True

    def outputs(self, q: int) -> int:
        """The number of outputs for q inputs."""
        return q if self.keeps_rows else ceil(q / self._bucket)

    def inputs(self, needed: Inputs) -> Inputs:
        """The inputs it needs to output as many as the rule after it needs."""
        if self.keeps_rows:
            return needed
        return Inputs(self._bucket * needed.factor, self._bucket * (needed.offset - 1) + 1)

    @property
    def _bucket(self) -> int:
        return int(self._settings()["s"] or 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule(Part):
    """An aggregation rule: n vectors in, one out.

    Args:
        inputs_min: the number of vectors it needs, given f.
        bounds: broadcast kind → committees in which agreement by this rule is proven. `Inputs.bound` gives a weaker
            one for rules without a proof.
        resilience: λ of (f, λ)-resilient averaging, from n, f and d; None if unknown.
        kappa: κ of (f, κ)-robustness, from n and f; None if unknown.
        before: the pre-aggregations, in order.
        subsets: whether it searches all subsets of n − f vectors.
        centre_optional: whether it runs without a given centre.
    """

    inputs_min: Inputs
    bounds: Mapping[str, Bound]
    resilience: Constant | None = None
    kappa: Constant | None = None
    before: tuple[PreAggregation, ...] = ()
    subsets: bool = False
    centre_optional: bool = False

    def bound_over(self, broadcast: str) -> Bound:
        """The committees in which agreement is proven over this broadcast.

        A shown broadcast proves equivocation after the delivery, so agreement over it is that over a plain one.
        """
        return self.bounds[_AS_STRONG_AS.get(broadcast, broadcast)]

    @property
    def detects_non_finite(self) -> bool:
        """Whether its compiled kernels detect NaN and infinity in any row, so that no separate check is needed.

        Not after bucketing, which may leave too few numbers for compiled kernels, and not for plug-ins.
        """
        return not self.is_foreign and all(pre.keeps_rows for pre in self.before)

    @property
    def only_sorts(self) -> bool:
        """Whether it averages sorted values of the rows. Compiled kernels then give a finite result, or raise."""
        return not self.before and (self.rotates or self.kernel in ("coordinate:median", "coordinate:trimmed_mean"))

    @property
    def wants_own(self) -> bool:
        """Whether it needs to know the member's own vector."""
        return "own" in self.arguments

    @property
    def wants_centre(self) -> bool:
        """Whether it needs the model at the start of the round."""
        return "centre" in self.arguments and not self.centre_optional

    def check(self, q: int, f: int) -> None:
        """Check that the rule can aggregate q vectors of which f may be Byzantine.

        Raises:
            ConfigError: too few vectors, a parameter out of range, or more work than `SUBSETS_MAX`.
        """
        if q < self.inputs_min(f):
            raise ConfigError(
                f"{self.name} with f={f} needs at least {self.inputs_min(f)} vectors, got {q}",
                code="rule.too-few-vectors",
            )
        q = reduce(lambda left, pre: pre.outputs(left), self.before, q)
        if self.subsets and comb(q, f) > SUBSETS_MAX:
            raise ConfigError(
                f"{self.name}: {q} vectors without {f} of them are {comb(q, f)} subsets, more than {SUBSETS_MAX}",
                remedy="choose a smaller f, or a rule without a search, such as caf",
                code="rule.search-too-large",
            )
        m, most = self.values.get("m"), max(1, q - f - 2)
        if m is not None and m > most:
            raise ConfigError(
                f"{self.name}: m={m:g} of {q} vectors with f={f}",
                remedy=f"choose m from 1 to {most}",
                code="rule.selects-too-many",
            )

    def apply(self, points: WeightedPoints, given: Mapping[str, Any]) -> RuleResult:
        """Aggregate points that passed `check`. `given` holds "f", "own", "centre", "seed" and "basis"."""
        for pre in self.before:
            points = pre.run(points, given)
        result: RuleResult = self.run(points, given)
        return result


def with_pre_aggregation(before: tuple[PreAggregation, ...], rule: Rule) -> Rule:
    """The rule with pre-aggregations before it.

    Its bound is the rule's, raised if more vectors are needed; agreement of the combination is not proven. Of the
    constants only κ is known, and only after nearest-neighbour mixing alone.
    """
    if not before:
        return rule
    inputs = reduce(lambda needed, pre: pre.inputs(needed), reversed(before), rule.inputs_min)
    names = "+".join(pre.name for pre in before)
    bounds = {
        broadcast: replace(bound.stricter(inputs.bound(rule.source)), source=f"{bound.source}; assumed after {names}")
        for broadcast, bound in rule.bounds.items()
    }
    only_mixing = [pre.kernel for pre in before] == ["pre_aggregation:nearest_neighbour_mixing"]
    return replace(
        rule,
        name=f"{names}+{rule.name}",
        aliases=(),
        inputs_min=inputs,
        bounds=bounds,
        before=before,
        resilience=None,
        kappa=resilience.after_mixing(rule.kappa) if only_mixing and rule.kappa else None,
        summary=f"{rule.summary}, after {names}",
    )
