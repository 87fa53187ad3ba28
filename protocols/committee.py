"""Defines every quorum and bound of the protocols by name, with its reason and its source.

n is the number of members, f the number that may be Byzantine, h = n−f the number of honest ones. Under secure
aggregation, t (`collusion`) is the number of members that can pool their secrets and still cannot read an update.

No other module computes a threshold from f or t. `tests/protocols/test_committee.py` searches the source for one, and
lists the arithmetic that stays elsewhere, such as the ranks that a robust aggregation rule cuts off. The one exception
is `p2pnode.protocols.circle`, which keeps the probabilistic bounds for random neighbourhoods beside their proof.
"""

from dataclasses import dataclass, replace
from fractions import Fraction
from math import isqrt
from typing import cast

from p2pnode.protocols.errors import UsageError
from p2pnode.protocols.header import PeerId

MEMBERS_MAX = 1024
"""The largest number of members in a committee. It bounds the size of certificates, and so of messages."""


def one_honest_quorum(f: int) -> int:
    """Returns f+1, the fewest members that surely include an honest one.

    A claim that so many members make is true, because the Byzantine members alone are too few to make it.
    """
    return f + 1


def honest_majority_quorum(f: int) -> int:
    """Returns 2f+1, the fewest members among which the honest ones are surely the majority.

    The median of so many values lies between two honest values. Among fewer, Byzantine members can choose it.
    """
    return 2 * f + 1


def beyond_accident_quorum(f: int) -> int:
    """Returns f+2, the fewest members that surely include an honest one without an accident, if at most one has any."""
    return f + 2


def accident_proof_quorum(f: int) -> int:
    """Returns 2f+2, the fewest members among which the honest ones alone make a `beyond_accident_quorum`."""
    return 2 * f + 2


def all_but_faulty(count: int, f: int) -> int:
    """Returns count−f: so many of `count` members are surely honest, and nobody can wait for more of them to answer."""
    return count - f


def agreement_members_min(f: int) -> int:
    """Returns 3f+1, the fewest members whose honest ones alone fill an echo quorum, and so can decide a ballot.

    Source: Castro and Liskov, "Practical Byzantine fault tolerance", 1999.
    """
    return 3 * f + 1


def f_after_expulsion(f: int, expelled: int) -> int:
    """Returns the lowest f that is as safe as the present one, after `expelled` proven Byzantine members are removed.

    Each of them was one of the f. The removal of any other member earns nothing, because that member may be honest.
    Source: docs/specification/proofs.md, "A change keeps the budget and the noise".
    """
    return f - expelled


@dataclass(frozen=True, slots=True)
class Committee:
    """The size of a group of members: n in all, of which at most f are Byzantine. Its properties are the quorums.

    Raises:
        UsageError: The numbers do not satisfy 0 ≤ f < n ≤ `MEMBERS_MAX`.
    """

    n: int
    f: int

    def __post_init__(self) -> None:
        if not 0 <= self.f < self.n <= MEMBERS_MAX:
            raise UsageError(f"a committee needs 0 ≤ f < n ≤ {MEMBERS_MAX}, got n={self.n}, f={self.f}")

    @property
    def members(self) -> tuple[PeerId, ...]:
        """Returns the indices of all members, in increasing order."""
        return cast("tuple[PeerId, ...]", tuple(range(self.n)))

    def receivers(self, origin: PeerId) -> tuple[PeerId, ...]:
        """Returns the members to which `origin` sends its vectors, in an order that all members know."""
        return tuple(member for member in self.members if member != origin)

    @property
    def echo_quorum(self) -> int:
        """Returns ⌊(n+f)/2⌋+1, the number of members that must confirm a value to exclude any conflicting one.

        Any two echo quorums share an honest member, and an honest member echoes one header only.

        Source: Cachin, Guerraoui, Rodrigues, algorithm 3.17 (signed echo broadcast), more than (n+f)/2 echoes.
        """
        return (self.n + self.f) // 2 + 1

    def masked_echo_quorum(self, collusion: int) -> int:
        """Returns how many signatures certify an update that is masked against t = `collusion` members.

        The signers must be an echo quorum, and include 2t+1 honest members. Their checks at 2t+1 points fix the
        polynomial of degree 2t that proves the update's length.
        """
        return max(self.echo_quorum, self.f + proof_degree(collusion) + 1)

    @property
    def collusion_max(self) -> int:
        """Returns the largest number t of colluders against which this committee can mask updates, or 0.

        Up to this t, the n−f honest members alone complete a masked round; `masking` explains why.
        """
        return max((t for t in range(self.n) if masked_members_min(self.f, t) <= self.n), default=0)

    @property
    def gather_quorum(self) -> int:
        """Returns n−f, the most values that a member can wait for while f members are silent. Its own value counts."""
        return self.n - self.f

    @property
    def honest_in_gather(self) -> int:
        """Returns n−2f, the fewest honest members among any n−f. Their values reach every honest member."""
        return self.gather_quorum - self.f

    def banned_max(self, quorum: int) -> int:
        """Returns how many peers a node may ban at a time, if the largest quorum that it waits for is `quorum`.

        A banned peer is silent to the node. The protocols allow f silent members, and the rest must fill the quorum.
        """
        return min(self.f, self.n - quorum)

    @property
    def ready_amplification_quorum(self) -> int:
        """Returns f+1, the fewest members of this committee that surely include an honest one.

        The name comes from reliable broadcast, where a member that receives f+1 READY messages becomes ready as well
        (Cachin, Guerraoui, Rodrigues, algorithm 3.18). The other protocols use it wherever one honest member's word is
        enough.
        """
        return self.f + 1

    @property
    def ready_quorum(self) -> int:
        """Returns 2f+1, the number of READY messages on which a member of reliable broadcast delivers.

        f+1 of them are honest and reach every honest member, so all will deliver (Cachin, Guerraoui, Rodrigues,
        algorithm 3.18).
        """
        return 2 * self.f + 1

    def trimmed_mean_contraction(
        self, *, consistent: bool, total: bool = False, absent: int | None = None
    ) -> Fraction | None:
        """Returns the worst factor by which a sub-round of trimmed mean scales the honest spread in each coordinate.

        The spread is the distance between the largest and the smallest honest value. The factor is:

        * 2f/(n−3f) if Byzantine members can equivocate;
        * f/(n−3f) over a consistent broadcast;
        * f/(n−2f) over a total broadcast with witnesses, where any two honest members share n−f values.

        Source: arXiv 2008.00742; `tests/simulation/test_contraction.py` confirms it by enumeration for f ≤ 2.

        If members wait for all but r = `absent` ≠ f values of a consistent broadcast, it is r/(n−r−2f). The values of
        two members differ in at most r, which moves each rank by at most r places. So all but r of the kept ranks
        cancel, and each of those r differs by at most the honest spread.

        Returns:
            The ratio, or None if no value is left to average or no bound is known.
        """
        if absent is not None and absent != self.f:
            rest = self.n - absent - 2 * self.f
            return Fraction(absent, rest) if consistent and rest > 0 else None
        kept = self.n - (2 if total else 3) * self.f
        return Fraction(self.f if consistent else 2 * self.f, kept) if kept > 0 else None

    @property
    def minimum_diameter_contraction(self) -> Fraction | None:
        """Returns 4f/(n−2f), which bounds the ratio of honest diameters after and before minimum-diameter averaging.

        The honest diameter is the largest distance between two honest vectors. The result is None if n ≤ 2f.

        Let Δ be the honest diameter before. The n−2f vectors that a member selects from n−f have a diameter of at most
        Δ. The selections of two honest members share n−5f honest vectors. Of the other 3f pairs, f pair Byzantine
        vectors, at most 2Δ apart by way of a shared vector, and 2f pair honest vectors, at most Δ apart.

        The bound also holds under equivocation, and is below 1 for n ≥ 6f+1. It equals the published rate, arXiv
        2008.00742: 1 − 2ε/(1+ε) with ε = (n−6f)/(n+2f).
        """
        return self._ratio(4)

    def nearest_neighbour_contraction(self, *, consistent: bool) -> Fraction | None:
        """Returns a bound on the ratio of honest diameters after and before nearest-neighbour averaging.

        The bound is attained for f = 1. The result is None if n ≤ 2f.

        Let Δ be the honest diameter before. Every averaged vector is within Δ of the member's own.

        * Consistent broadcast, 3f/(n−2f): let a+b Byzantine vectors be selected by only one of two members, and c by
          both. The a+b are at most 2Δ from an honest vector of the other member. The selections also differ in f+c
          honest vectors. In total 2(a+b)+f+c ≤ 3f.
        * Otherwise, 5f/(n−2f): 2f pairs of a Byzantine and an honest vector, at most 2Δ apart, and f honest pairs.

        Source: the algorithm, arXiv 2209.10931; the bound, this argument.
        """
        return self._ratio(3 if consistent else 5)

    def _ratio(self, factor: int) -> Fraction | None:
        """Returns factor·f/(n−2f), or None if n ≤ 2f, because no value is then left to average."""
        kept = self.n - 2 * self.f
        return Fraction(factor * self.f, kept) if kept > 0 else None

    @property
    def distortion(self) -> int:
        """Returns ⌈√(h−1)⌉: the box around the h honest vectors has a diagonal of at most so many honest diameters.

        Let D be the diameter of h points and s_c their spread in coordinate c. Then s_c² ≤ 2·Σ_i (x_ic − mean_c)².
        Summed over c, the right side is Σ ‖x_i − x_j‖² over all pairs, divided by h/2, so at most (h−1)·D².
        """
        return max(1, isqrt(max(0, self.n - self.f - 2)) + 1)


@dataclass(frozen=True, slots=True)
class Bound:
    """The committees that a theorem covers: n ≥ factor·f + offset for f ≥ 1, and any n ≥ 1 for f = 0.

    Args:
        factor: The number of members needed for each Byzantine member, or None if the theorem tolerates none.
        offset: The number of members needed in addition.
        source: The publication or argument that proves the theorem.
    """

    factor: int | None
    offset: int
    source: str

    def least(self, f: int) -> int | None:
        """Returns the smallest n that tolerates f Byzantine members, or None if no n does."""
        if f == 0:
            return 1
        return None if self.factor is None else self.factor * f + self.offset

    def tolerated(self, n: int) -> int:
        """Returns the largest number of Byzantine members that n members tolerate under this bound."""
        return 0 if self.factor is None else max(0, (n - self.offset) // self.factor)

    def covers(self, committee: Committee) -> bool:
        """Returns whether the committee has enough members for its f under this bound."""
        least = self.least(committee.f)
        return least is not None and committee.n >= least

    def stricter(self, other: Bound) -> Bound:
        """Returns the widest bound that implies both this bound and `other`. It keeps this bound's source."""
        if self.factor is None or other.factor is None:
            return replace(self, factor=None, offset=0)
        factor = max(self.factor, other.factor)
        # Both are lines in f. The steeper one is the higher from f = 1 on if it is the higher at f = 1.
        least = max(self.factor + self.offset, other.factor + other.offset)
        return replace(self, factor=factor, offset=least - factor)

    def __str__(self) -> str:
        if self.factor is None:
            return "f = 0"
        factor = "" if self.factor == 1 else str(self.factor)
        return f"n ≥ {factor}f" + (f"+{self.offset}" if self.offset else "")


_CGR = "Cachin, Guerraoui, Rodrigues, Introduction to Reliable and Secure Distributed Programming, algorithm {}"
_JUNGLE = "averaging agreement, arXiv 2008.00742; contraction {}"

MEAN = Bound(None, 0, "one Byzantine vector can move a mean anywhere")
PLAIN_BROADCAST = Bound(1, 1, "best-effort broadcast guarantees nothing for a Byzantine origin")
SIGNED_ECHO_BROADCAST = Bound(3, 1, _CGR.format("3.17"))
RELIABLE_BROADCAST = Bound(3, 1, _CGR.format("3.18"))
RECONFIGURATION = Bound(3, 1, "quorums as above; the stops, `p2pnode.protocols.reconfiguration`")
MEDIAN = Bound(3, 3, "GuanYu, arXiv 1905.03853")
TRIMMED_MEAN_OVER_PLAIN = Bound(5, 1, _JUNGLE.format("2f/(n−3f), checked by enumeration"))
TRIMMED_MEAN_OVER_SIGNED_ECHO = Bound(4, 1, _JUNGLE.format("f/(n−3f), checked by enumeration"))
TRIMMED_MEAN_OVER_RELIABLE = Bound(3, 1, _JUNGLE.format("f/(n−2f), checked by enumeration"))
MINIMUM_DIAMETER = Bound(6, 1, _JUNGLE.format("4f/(n−2f)"))
NEAREST_NEIGHBOUR_OVER_PLAIN = Bound(11, 0, "MoNNA, arXiv 2209.10931, one sub-round")
NEAREST_NEIGHBOUR = Bound(5, 1, "MoNNA, arXiv 2209.10931; contraction at most 3f/(n−2f)")


def masking(collusion: int) -> tuple[Bound, Bound]:
    """Returns the two bounds within which the honest members alone complete a round that is masked against t members.

    They make a `Committee.masked_echo_quorum` if n ≥ 2f+2t+1. f+1 of them vouch for each piece of the sum's mask if
    n ≥ 3f+t: t lack it, and f−1 may have skipped the round by fetching a state, before the others can fetch it too.
    """
    source = "proof in docs/specification/secure-aggregation.md"
    echoes, pieces = _masking_terms(collusion)
    return Bound(*echoes, source), Bound(*pieces, source)


def _masking_terms(collusion: int) -> tuple[tuple[int, int], tuple[int, int]]:
    """Returns the factor and the offset of both conditions n ≥ factor·f + offset that `masking` explains."""
    return (2, proof_degree(collusion) + 1), (3, collusion)


def masked_members_min(f: int, collusion: int) -> int:
    """Returns max(2f+2t+1, 3f+t), the fewest members that can mask updates against t = `collusion` of them.

    `masking` explains both conditions. Unlike a `Bound`, they also apply if f = 0.
    """
    return max(factor * f + offset for factor, offset in _masking_terms(collusion))


def masked_byzantine_max(n: int, collusion: int) -> int:
    """Returns the largest f with which n members can mask updates against t = `collusion` of them.

    It is negative if the members are too few even for f = 0. `masking` explains the conditions.
    """
    return min((n - offset) // factor for factor, offset in _masking_terms(collusion))


def proof_degree(collusion: int) -> int:
    """Returns 2t, the degree of the polynomial that proves the length of a masked update.

    The polynomial is the squared length of a vector whose entries are polynomials of degree t.
    Source: docs/specification/secure-aggregation.md.
    """
    return 2 * collusion


def revealing_coalition(collusion: int) -> int:
    """Returns t+1, the fewest members that can read a masked update if they pool their secrets.

    An update has one mask for each set of t members, and only that set lacks its seed. So t+1 members hold all seeds.
    """
    return collusion + 1


def masks_resist_byzantine(f: int, collusion: int) -> bool:
    """Returns whether t ≥ f, so that the Byzantine members together are too few to read a masked update."""
    return f < revealing_coalition(collusion)


def masked_difference_min(f: int, t: int) -> int:
    """Returns by how many members two masked networks must differ, so that the difference of their sums hides each.

    That difference is itself a sum, and the later network's may lack f members.
    """
    return masked_sum_min(f, t) + f


def masked_sum_min(f: int, collusion: int) -> int:
    """Returns max(t+2, f+1), the fewest masked updates whose sum the members may open.

    Colluders can subtract their own t updates, so two others must remain to hide each other. One of f+1 updates is
    honest. Source: docs/specification/secure-aggregation.md.
    """
    return max(collusion + 2, one_honest_quorum(f))


def noisy_sum_min(n: int, f: int) -> int:
    """Returns n−f, the fewest updates whose sum the members may open if each update carries a share of the noise.

    A round decides on at least so many updates, and `hidden_shares` counts on all of them: fewer would lack noise.
    """
    return all_but_faulty(n, f)


def hidden_shares(n: int, f: int, collusion: int) -> int:
    """Returns n−2f−t, the number of shares of noise in every opened sum that are honest and unknown to the colluders.

    Among the n−f shares in a sum, f may be Byzantine, and t are the colluders' own.
    Source: docs/specification/shared-noise.md.
    """
    return noisy_sum_min(n, f) - f - collusion


def handover_faulty_max(f: int, next_f: int) -> int:
    """Returns b = min(f, f′), the most faulty members among those that stay when a network changes its f to f′.

    A member that stays belongs to both networks, so both bounds hold. Source: `p2pnode.protocols.rounds.handover`.
    """
    return min(f, next_f)


def handover_quorum(staying: int, f: int, next_f: int) -> int:
    """Returns how many of the s members that stay must hold the last state, or have left, before a member leaves.

    It is s−b, the most that a member can wait for, but at least f′+1: the next network accepts a state only if so many
    members vouch for it. b is `handover_faulty_max`.
    """
    return max(all_but_faulty(staying, handover_faulty_max(f, next_f)), one_honest_quorum(next_f))


def staying_min(f: int, next_f: int) -> int:
    """Returns 2b+f′+1, the fewest members that must stay for the last state to surely reach the next network.

    A `handover_quorum` of s−b members then includes f′+1 honest ones. b is `handover_faulty_max`.
    """
    return 2 * handover_faulty_max(f, next_f) + one_honest_quorum(next_f)


def gathering(factor: int, offset: int, source: str) -> Bound:
    """Returns the bound within which a member gathers enough vectors for a rule: n−f ≥ factor·f + offset.

    It serves aggregation rules that need so many vectors to limit the influence of Byzantine ones, but have no proof of
    agreement.
    """
    return Bound(factor + 1, offset, f"{source}, for the gathered vectors; agreement is not proven")


def halvings_for_step(step: int) -> int:
    """Returns how often learning step `step` ≥ 0 must halve the distance between honest models: max(1, ⌈log2(step+1)⌉).

    The number grows so that honest models do not drift apart as gradients shrink. Source: arXiv 2008.00742, N of AVG_N.
    """
    return max(1, step.bit_length())


def sub_rounds(contraction: Fraction, wanted: Fraction = Fraction(1, 2)) -> int:
    """Returns the fewest sub-rounds, at least 1, that shrink the spread of honest values to `wanted` times its size.

    Each sub-round multiplies the spread by `contraction`.

    Raises:
        UsageError: The contraction is not in [0, 1), or `wanted` is not in (0, 1).
    """
    if not 0 <= contraction < 1 or not 0 < wanted < 1:
        raise UsageError(f"needs 0 ≤ contraction < 1 and 0 < wanted < 1, got {contraction} and {wanted}")
    rounds, spread = 1, contraction
    while spread > wanted:
        rounds, spread = rounds + 1, spread * contraction
    return rounds
