"""Keeps two masked runs from opening sums of one model that differ by a few sites, whose updates that would show.

The rule is that **a run's first sum has the members of each earlier sum from the same model**. A member records the
members of a sum before it commits to them. In a later run that may begin with that model, it echoes and votes for
exactly these; see `p2pnode.node.rounds.upgrade_gate`. A sum is opened only after a quorum has committed, and quorums
of the same members share an honest one. A run with other members is refused, unless enough differ to hide each other.

Fresh masks do not hide a repetition, and neither does another seed: a small site takes all its rows in each batch,
and the proposer chooses the batch. So a run counts as a repetition unless its first model is known to differ.

With Newton's method, no model is different enough. The gradients add up to 0 at its end, and its matrices give their
sum at any other model. So the rule also holds for a change of the members within such a run. Only a proven equivocator
may leave alone, and its sums then become known.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.settings import Settings, check
from p2pnode.config.site.home import Home
from p2pnode.findings import Finding, unless_bad
from p2pnode.legacy.formats import Format
from p2pnode.node.membership.decisions import ended_networks
from p2pnode.node.membership.equivocators import expelled
from p2pnode.protocols.committee import masked_difference_min
from p2pnode.storage.homes.home_files import write
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.files import exists
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_json

MASKED_SUMS = Format("masked sums")

_CHANGES_MAX = 1000
"""A record keeps so many changes of the members in a run's sums, besides those of its first sum."""


class Sums(Settings):
    """What a home knows of the sums that followed one model. The record outlasts the deletion of their run.

    Args:
        model: the digest of that model, or the task's name if the task draws it.
        members: the names of the members at that time.
        summed: the names in a round's sum, by the number of rounds before it. A round is left out if it has the same
            names as the last one, or if this member has not voted in it.
        masked: false if the members could read each of these updates.
        newton: whether the run fits its model by Newton's method.
    """

    seed: int
    model: str
    members: list[str]
    summed: dict[str, list[str]]
    masked: bool = True
    newton: bool = False

    @classmethod
    def of(cls, genesis: Genesis) -> Sums:
        """Returns the record of a run in whose sums no member is missing."""
        training, names = genesis.training, [member.name for member in genesis.members]
        model = training.task if training.model is None else training.model.start
        masked, newton = genesis.recipe.secure_aggregation, bool(training.newton)
        return cls(seed=genesis.seed, model=model, members=names, summed={"0": names}, masked=masked, newton=newton)

    def at(self, step: int) -> list[str]:
        """Returns the names in the sum of this step. The list is empty if the member had not voted by then."""
        return self.summed.get(str(max((int(one) for one in self.summed if int(one) <= step), default=0)), [])

    def last(self) -> Sums:
        """Returns the record of the last sum alone, which may have members that joined during the run."""
        names = self.at(max(map(int, self.summed), default=0))
        return self.model_copy(update={"members": sorted({*self.members, *names}), "summed": {"0": names}})


def has_only_masks(genesis: Genesis) -> bool:
    """Whether masks hide the updates, and no noise does."""
    return genesis.recipe.secure_aggregation and genesis.training.privacy is None


class SumRecorder:
    """Stores durably whose updates the sums of a masked run have. It writes only when these members change.

    Args:
        is_new: whether the node has not yet taken part in this run.
    """

    def __init__(self, home: Home, genesis: Genesis, *, is_new: bool) -> None:
        self._home, self._run, complete = home, genesis.first_network.hex(), Sums.of(genesis)
        self._names, stored = complete.members, _read(home).get(self._run)
        self._sums = stored or (complete.model_copy(update={"summed": {}}) if is_new else complete)
        if stored is None and is_new:
            _store(home, self._run, self._sums)

    def __call__(self, step: int, origins: Sequence[int]) -> None:
        """Records that the sum of this step may have these members. Raises DiskError if the disk fails."""
        if (names := [self._names[origin] for origin in origins]) != self._sums.at(step):
            summed = self._sums.summed | {str(step): names}
            if len(summed) > _CHANGES_MAX + 1:
                del summed[[*summed][1]]
            self._sums = self._sums.model_copy(update={"summed": summed})
            _store(self._home, self._run, self._sums)


def repeated_sum(runs: Runs, genesis: Genesis, used: Collection[bytes]) -> list[str] | None:
    """Returns the members that the first sum of this network must have, or None if it may have any.

    Args:
        used: the networks in which the home has signed steps.
    """
    earlier = [one for one in _repeated(_known(runs, used), genesis) if one.masked and not _objection(one, genesis)]
    return earlier[-1].at(0) if earlier else None


def repetitions(runs: Runs, genesis: Genesis, used_steps: Mapping[bytes, int]) -> Iterator[Finding]:
    """Yields a refusal if the first round is still to come, and cannot sum the members of one that it may repeat."""
    if has_only_masks(genesis) and used_steps.get(genesis.network, 0) <= 1:
        yield from _refusal(_repeated(_known(runs, used_steps), genesis), genesis)


def changed_sums(run: Home, before: Genesis, after: Genesis, accused: Collection[Member] = ()) -> Iterator[Finding]:
    """Yields a refusal if a change gives a masked fit by Newton's method nearly the members of an earlier such fit.

    Args:
        run, accused: as for `expelled`.
    """
    if not (has_only_masks(after) and after.training.newton):
        return
    old, new = (set(Sums.of(one).members) for one in (before, after))
    liars, own = set(expelled(run, after, accused)), after.first_network.hex()
    earlier = [old, *(set(Sums.of(one).members) for one in ended_networks(run) if one.first_network.hex() == own)]
    earlier += [set(one.last().at(0)) for key, one in _read(run).items() if one.newton and not key.startswith(own)]
    differences = [(names ^ new) - liars for names in earlier if names]
    if differences[0] and (few := next((one for one in differences if 0 < len(one) < _enough(after)), None)):
        yield Finding(
            "masks.same-start",
            "bad",
            "with Newton's method, the sums after this change would differ from earlier ones only by "
            f"{', '.join(sorted(few))}. Their difference would reveal these sites' sums in spite of the masks",
            f"add or remove at least {_enough(after)} sites at once, which hide each other; or, if all members may "
            "read each site's sums, make the change in the next run, by `p2pnode next propose HOME "
            "--no-secure-aggregation`. Only a proven equivocator can be removed alone",
        )


def require_same_sum(home: Home, earlier: Genesis, step: int, genesis: Genesis) -> None:
    """Applies the rule to a masked run that begins with the model from which an earlier run took this step.

    It records that step's sum under the model's digest, where the node will find it.

    Raises:
        ConfigError: if the new run cannot sum the same members.
    """
    run, complete = earlier.first_network.hex(), Sums.of(earlier)
    summed = {"0": _read(home).get(run, complete).at(step)}
    sums = complete.model_copy(update={"seed": genesis.seed, "model": Sums.of(genesis).model, "summed": summed})
    unless_bad(_refusal(_repeated({run: sums}, genesis), genesis))
    _store(home, f"{run} after {step}", sums)


def _refusal(earlier: Iterable[Sums], genesis: Genesis) -> Iterator[Finding]:
    if cause := next(filter(None, (_objection(one, genesis) for one in earlier)), None):
        go_on = "add --continue, to begin with the model of that run's last round; or " * (not genesis.training.newton)
        yield Finding(
            "masks.same-start",
            "bad",
            f"an earlier run may have had sums that are comparable with this one's, and {cause}. Their "
            "difference would reveal updates in spite of the masks",
            f"{go_on}keep the sites and the f of that run; or add or remove at least {_enough(genesis)} sites at once, "
            "which hide each other; or add --no-secure-aggregation, if all members may read each site's updates",
        )


def _enough(genesis: Genesis) -> int:
    return masked_difference_min(genesis.f, genesis.resolved_recipe.collusion)


def _objection(earlier: Sums, genesis: Genesis) -> str | None:
    """Returns why this network cannot repeat the first of those sums, or None if it can."""
    names, summed = {member.name for member in genesis.members}, set(earlier.at(0))
    if earlier.masked and summed - names:
        return f"its sum had {', '.join(sorted(summed - names))}"
    if names - set(earlier.members) or len(summed) < genesis.committee.gather_quorum:
        return f"its sum lacked {', '.join(sorted(names - summed))}"
    return None


def _repeated(known: Mapping[str, Sums], genesis: Genesis) -> Iterator[Sums]:
    """Yields the records of other runs from whose first sum that of this network may differ by only a few updates."""
    own = Sums.of(genesis)
    for run, one in () if genesis.first_step else known.items():
        # With equal seeds, the drawn weights that two models have in common may be equal.
        is_alike = one.model == own.model or (one.seed == own.seed and genesis.training.scaling is None)
        is_fitted = genesis.training.is_of_tables if one.newton else own.newton and one.model == genesis.training.task
        sums = one if is_alike else one.last()
        is_near = len(set(sums.at(0)) ^ set(own.members)) < _enough(genesis)
        if not run.startswith(genesis.first_network.hex()) and sums.at(0) and (is_alike or is_fitted) and is_near:
            yield sums


def _known(runs: Runs, used: Collection[bytes]) -> dict[str, Sums]:
    """Returns the home's records. A run that has none, such as one without masks, counts as lacking no member."""
    known = {}
    for run in runs.all:
        if (last := run.genesis) is not None and (last.network in used or last.first_network in used):
            first = min([*ended_networks(run.files), last], key=lambda one: one.first_step)
            known[last.first_network.hex()] = Sums.of(first)
    return known | _read(runs.home)


def _read(home: Home) -> dict[str, Sums]:
    if not exists(path := home.masked_sums):
        return {}
    values = read_json(path, RESULTS_BYTES_MAX, "make it readable", "copy it from another site")
    return {run: check(Sums, one, path) for run, one in MASKED_SUMS.content(values, path).items()}


def _store(home: Home, run: str, sums: Sums) -> None:
    entries = {name: one.model_dump() for name, one in (_read(home) | {run: sums}).items()}
    write(home, home.masked_sums, dump_json({"version": MASKED_SUMS.version, **entries}) + "\n")
