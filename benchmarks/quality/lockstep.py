"""Runs the sites of a workload in one process, so that hundreds of attacked runs take minutes.

The sites use the node's own weighting, codec, rule, basis and outer step, and the attackers are the built-in ones. Only
the protocol is left out; see `p2pnode.testbed.simulation.lockstep`.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import nn

from benchmarks.quality import training
from benchmarks.quality.attackers import attackers_site, stated_sizes, trained_model
from benchmarks.quality.masked import MaskedConsensus
from benchmarks.quality.members import USUAL, Habits, Member
from benchmarks.quality.network import LOCAL_STEPS
from benchmarks.quality.workloads import Workload
from p2pnode.aggregation import aggregate
from p2pnode.aggregation.gradient_sizes import Statements
from p2pnode.arrays.vectors import digest_of
from p2pnode.config.consensus import DESCENT_REVISION
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.config.recipe import Recipe
from p2pnode.config.settings.defaults import SMALL_MODEL
from p2pnode.errors import NonFinite
from p2pnode.node.rounds.certified.rules import pooled_statistics
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.testbed.attacks.false_sizes import lie_among, median_sizes
from p2pnode.testbed.simulation.lockstep import Colluders, Proposals, run_in_lockstep
from p2pnode.training.gradient_weighting.weighting import Weighting
from p2pnode.training.parameters.normalisation import load_statistics, norm_layers, running_statistics
from p2pnode.training.parameters.rotation import model_basis
from p2pnode.training.parameters.unanimous import Unanimous
from p2pnode.updates.chain import Chain
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.common_model import CommonModel
from p2pnode.updates.payload import Claim


class _Consensus:
    """The honest sites of `consensus`, as `Learners`. Their common model is `vector`.

    Args:
        weightings: that of each member, or none if the network has no gradient weighting.
        ascending: the site that all attackers train together, if their attack needs one.
        lie: of the attackers about their gradient sizes. Without one, they state none.
    """

    def __init__(
        self,
        members: Sequence[Member],
        weightings: Sequence[Weighting],
        ascending: training.Site | None,
        lie: str | None,
        common: CommonModel,
    ) -> None:
        self.vector, self._common, self._ascending, self._lie = torch.from_numpy(common.vector), common, ascending, lie
        self._members, self._weightings = members, weightings
        self._sizes = [np.zeros(one.format.nbytes, np.uint8) for one in weightings]
        self._updates: dict[PeerId, Bytes] = {}

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        form = self._common.format
        present = {PeerId(index): one for index, one in enumerate(self._members) if not one.habits.misses(step)}
        self._updates = {index: form.take(*one.update(step, self.vector)) for index, one in present.items()}
        for index in present if self._weightings else ():
            self._weightings[index].state_sizes(self._sizes[index], trained=True)
        honest = {index: torch.tensor(form.decode(each)) for index, each in self._updates.items()}
        own = {index: model - self.vector for index, model in _trained(self._ascending, self.vector, attackers).items()}
        return Proposals(
            honest,
            own,
            centre=self.vector * 0,
            model=self.vector,
            gradient_sizes=self._median_sizes,
            shapes=self._members[0].site.shapes,
        )

    def _median_sizes(self) -> torch.Tensor | None:
        if not self._weightings:
            return None
        return median_sizes(self._weightings[0].format, (self._sizes[index] for index in self._updates))

    def aggregate(self, step: int, vectors: Mapping[PeerId, torch.Tensor]) -> None:
        common, form, claim = self._common, self._common.format, Claim(LOCAL_STEPS, USUAL.samples)
        false = {index: form.encode(one.numpy(), claim) for index, one in vectors.items() if index not in self._updates}
        updates = {index: each for index, each in (self._updates | false).items() if form.is_valid(each)}
        if not self._weightings:
            common.advance(step, updates)
            return
        stated = stated_sizes(self._sizes, updates, self._lie)
        common.advance(step, updates, Statements(self._weightings[0].format.parts, stated))
        prior = common.prior([form.claim(each) for each in updates.values()])
        for weighting in self._weightings:
            weighting.receive(stated, dict(zip(updates, prior.tolist(), strict=True)))


class _Averaging:
    """The honest sites of `trimmed` or `dsgd`, as `Learners`. All gather the same n models, and get one `vector`.

    Under a codec, the honest sites round their proposals. The attackers see these, and send what they like.
    """

    def __init__(self, sites: Sequence[training.Site], ascending: training.Site | None, recipe: Recipe, f: int) -> None:
        self.vector, self._sites, self._ascending, self._f = sites[0].vector.clone(), sites, ascending, f
        (self._exchange,), self._rotates = recipe.exchanges, recipe.rotates
        self._basis = model_basis(sites[0].model, sites[0].weights, recipe)
        self._chains = [Chain(recipe.codec, len(self.vector), self._basis.segments) for _ in sites if recipe.codec]

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        for site in self._sites:
            site.vector.copy_(self.vector)
            site.train(LOCAL_STEPS)
        honest = {PeerId(index): site.vector for index, site in enumerate(self._sites)}
        for member, chain in zip(honest, self._chains, strict=False):
            chain.note_adopted(step, self.vector.numpy())
            proposal, _ = chain.round(Slot(step), honest[member].numpy().copy())
            chain.note_proposed(Slot(step), digest_of(proposal), proposal)
            honest[member] = torch.from_numpy(proposal)
        own = _trained(self._ascending, self.vector, attackers)
        return Proposals(honest, own, self.vector, are_models=True, basis=self._basis)

    def aggregate(self, step: int, vectors: Mapping[PeerId, torch.Tensor]) -> None:
        self.vector = aggregate(self._exchange.rule, [*vectors.values()], f=self._f, basis=self._basis)
        if self._rotates:
            unanimous = Unanimous([one.numpy() for one in vectors.values()])
            self.vector = torch.from_numpy(unanimous.restored(self.vector.numpy()))


def _trained(
    site: training.Site | None, common: torch.Tensor, attackers: Sequence[PeerId]
) -> dict[PeerId, torch.Tensor]:
    """Returns, for each of the attackers, the model of their site after a round that begins at the common one."""
    if not attackers:
        return {}
    assert site is not None, "of the attacks that need a vector of their own, only ascent and aimed run here"
    return dict.fromkeys(attackers, trained_model(site, common))


def attacked_score(
    work: Workload,
    seed: int,
    f: int,
    attacks: Sequence[str],
    *,
    weighs: bool,
    recipe: str = "consensus",
    rule: str | None = None,
    first: Habits = USUAL,
    masks: bool = False,
    codec: str | None = None,
) -> float:
    """Returns the score of the `attacked_model`, or NaN if its training diverges."""
    try:
        model = attacked_model(
            work, seed, f, attacks, weighs=weighs, own={0: first}, recipe=recipe, rule=rule, masks=masks, codec=codec
        )
    except NonFinite:
        return math.nan
    return work.score(model)


def attacked_model(
    work: Workload,
    seed: int,
    f: int,
    attacks: Sequence[str],
    *,
    weighs: bool,
    own: Mapping[int, Habits],
    recipe: str = "consensus",
    rule: str | None = None,
    masks: bool = False,
    codec: str | None = None,
) -> nn.Module:
    """Returns the model of a network whose last f sites run these attacks.

    Without attacks, all sites are honest. The recipe is `consensus`, `trimmed` or `dsgd`, which tolerates no attacker.
    Only `consensus` has gradient weighting, and honest sites with their `own` habits. With `masks` it has
    neither, and `weighs` stands for `--tensor-sizes` and the cut of spikes. Without a `codec`, `trimmed` sends float32.

    Raises:
        NonFinite: The training diverges.
    """
    model, n = training.initial_model(work, seed), len(work.parts)
    habits = [own.get(part, USUAL) for part in range(n - f if attacks else n)]
    sites = [training.Site(one.script(work), model, [part], seed) for part, one in enumerate(habits)]
    codec = "float32" if recipe == "consensus" and not masks and len(sites[0].vector) <= SMALL_MODEL else codec
    settings = RecipeSettings(name=recipe, rule=rule, codec=codec, local_steps=LOCAL_STEPS, secure_aggregation=masks)
    if masks and not weighs:
        settings = settings.model_copy(update={"revision": DESCENT_REVISION})
    committee, rounds = Committee(n, 0 if recipe == "dsgd" else f), work.steps // LOCAL_STEPS
    resolved = settings.for_new_network().recipe(committee)
    ascending = attackers_site(work, model, attacks, f, seed)
    network: _Consensus | MaskedConsensus | _Averaging
    if resolved.consensus is None:
        network = _Averaging(sites, ascending, resolved, committee.f)
    else:
        agreed, lie = Training(steps=rounds, local_batch=1, momentum=0.9, lr=1.0, average_samples=1), lie_among(attacks)
        common = first_model(sites[0].vector.numpy().copy(), resolved, agreed, f)
        if masks:
            attacking = ascending or (training.Site(work, model, [n - 1], seed) if attacks else None)
            network = MaskedConsensus(sites, attacking, lie, common, committee, states_sizes=weighs)
        else:
            weightings = [Weighting(one.weights, PeerId(index), f, rounds) for index, one in enumerate(sites) if weighs]
            members = [Member(one, weightings[at] if weighs else None, habits[at]) for at, one in enumerate(sites)]
            network = _Consensus(members, weightings, ascending, lie, common)
    colluders = Colluders(attacks, n - len(sites), committee, resolved.exchanges[0].rule, rounds, seed)
    for _ in run_in_lockstep(network, colluders, rounds):
        pass
    sites[0].vector.copy_(network.vector)
    _pool_statistics([site.model for site in sites], committee.f)
    return sites[0].model


def _pool_statistics(models: Sequence[nn.Module], f: int) -> None:
    """Gives the first model the BatchNorm statistics on which the honest sites would agree."""
    layers = [list(norm_layers(model).values()) for model in models]
    if layers[0]:
        pooled = pooled_statistics([running_statistics(each).numpy() for each in layers], f)
        load_statistics(layers[0], torch.from_numpy(pooled))
