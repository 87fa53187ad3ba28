"""Attacked runs of `consensus`, of masks and of `trimmed`, whose inputs have the same bits on every machine.

Each site descends a quadratic loss of its own. All numbers come from SHAKE128 and from element-wise arithmetic, which
IEEE 754 fixes. The runs call only what a node calls, so a release's code can run them too. Each run yields its state
after every round, as named arrays. A change of this file changes the digests of `test_defence_bits.py`.
"""

from hashlib import shake_128
from random import Random

import numpy as np
import torch
from torch import nn

from p2pnode.aggregation.gradient_sizes import Part, Statements
from p2pnode.arrays.vectors import digest_of, to_wire
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.defence.stages.tensor_norm import TensorNorm
from p2pnode.masking.opening import Sum
from p2pnode.node.rounds.first_model import first_model
from p2pnode.node.rounds.masked.member import MaskingMember, scheme_of
from p2pnode.node.rounds.masked.updates import Opened, masked_updates
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.training.local_step import LocalStep, aggregate_received
from p2pnode.updates.chain import Chain
from p2pnode.updates.payload import Claim
from tests import masking

FROZEN, PRUNED, SENSITIVE = slice(0, 8), slice(8, 16), slice(32, 64)
"""No site trains the first weights, the sites prune the second halfway, and the third have large gradient sizes."""


def noise(length, *seed):
    """Returns float32 numbers between −1 and 1."""
    return np.frombuffer(shake_128(repr(seed).encode()).digest(2 * length), "<i2").astype(np.float32) / 2**15


def only(place, vector):
    result = np.zeros_like(vector)
    result[place] = vector[place]
    return result


def honest_update(site, step, steps, model):
    """The sites agree at first, and nearly cancel later. After two thirds of the run, all load other weights."""
    d, loaded = len(model), 2 * steps // 3
    optimum = noise(d, "common") + (0.4 + site / 16) * noise(d, "own", site)
    update = (0.03 + site / 256) * (optimum - model + 0.3 * noise(d, "batch", site, step))
    if step == loaded:
        update += 0.25 * noise(d, "loaded")
    update[FROZEN] = 0
    if step >= steps // 2:
        update[PRUNED] = -model[PRUNED] * (1 - np.arange(8, dtype=np.float32) / 256)
    return update


def false_update(attack, step, honest, moved):
    """Returns the update of all attackers. `moved` is the model's change in the last round."""
    mean, steady = sum(honest) / len(honest), noise(len(moved), "steady")
    attacks = {
        "steady": 0.05 * steady,
        "spike": mean + 8 * only(slice(0, 6), steady),
        "sensitive": mean + 0.1 * only(SENSITIVE, steady),
        "copy": honest[0].copy(),
        "cancel": -8 * mean,
        "push": 8 * mean,
        "undo": mean - 8 * moved,
        "huge": 1e6 * steady,
    }
    if attack == "in turn":
        return [*attacks.values()][step // 2 % len(attacks)]
    return attacks[attack]


def round_of(committee, attack, step, steps, model, moved):
    """Returns the updates and claims of a round, by member. The last f members attack, and overstate their samples.

    In round 5, the first f members are absent. In the next three rounds, all but 2f+1, f+1 and f members abstain.
    """
    n, f = committee.n, committee.f
    honest = [honest_update(site, step, steps, model) for site in range(n - f)]
    updates = honest + [false_update(attack, step, honest, moved) for _ in range(f)]
    samples = [0, *range(40, 40 + 70 * (n - f - 1), 70), *[900] * f]
    abstaining = n - {6: 2 * f + 1, 7: f + 1, 8: f}.get(step, n)
    return {
        member: (np.zeros_like(model), Claim(0))
        if member < abstaining
        else (updates[member], Claim(10, samples[member]))
        for member in range(f if step == 5 else 0, n)
    }


def size_codes(usual, member, step):
    """Returns a member's statement of these gradient sizes. Member 1 states none, and in round 3 no member does."""
    codes = (usual + 4 * noise(len(usual), "sizes", member, step)).astype(np.uint8)
    return codes * (member != 1 and step != 3)


def gradient_sizes(length, members, step):
    """The model has a matrix of 16 rows and 32 columns, and one more tensor."""
    matrix = Part(slice(0, 512), 32, slice(0, 16), slice(16, 48))
    rest = Part(slice(512, length), length - 512, slice(48, 49), slice(49, 49))
    usual = np.array([170, 200, *[170] * 14, *range(168, 184), *range(168, 184), 164])
    return Statements([matrix, rest], {member: size_codes(usual, member, step) for member in members})


def opinions(committee, members, step):
    """Returns each member's byte for each member. A judge's own bytes differ between machines, so these are given.

    The honest members lower the attackers more and more, and each other a little. The attackers lower the honest ones.
    """
    is_attacker = np.arange(committee.n) >= committee.n - committee.f
    usual = np.where(is_attacker, 9 * step, 0)
    honest = {one: (usual + 12 * noise(committee.n, "opinions", one, step)).clip(0, 255) for one in members}
    return {one: np.where(is_attacker[one], 255 * ~is_attacker, honest[one]).astype(np.uint8) for one in members}


def schedule(steps, **training):
    return Training(**{"steps": steps, "local_batch": 8, "momentum": 0.9, "lr": 0.1} | training)


def restored(saved, model):
    """Gives a new model the state of a saved one, as a checkpoint does."""
    model.momentum[:] = saved.momentum
    if model.accounts is not None:
        model.accounts.table[:] = saved.accounts.table
    return model


def consensus(n=5, f=1, length=1100, steps=16, attack="in turn", sizes=True, training=(), **settings):
    committee = Committee(n, f)
    recipe = RecipeSettings(name="consensus", **settings).recipe(committee)
    on_coordinates = recipe.exchanges[0].rule.split("+")[-1] in ("trimmed-mean", "median")
    terms = schedule(steps, **{"average_samples": None if on_coordinates else 99.5} | dict(training))
    names = [f"site-{member}" for member in range(n)]
    model = first_model(noise(length, "start"), recipe, terms, f, names)
    before = model.vector.copy()
    for step in range(steps):
        if step == 12:  # A new member replaces one, and another gets a new index.
            model = restored(model, first_model(model.vector, recipe, terms, f, [names[1], "new", *names[2:]]))
        sent = round_of(committee, attack, step, steps, model.vector, model.vector - before)
        before = model.vector.copy()
        payloads = {member: model.format.encode(*update) for member, update in sent.items()}
        stated = gradient_sizes(length, sent, step) if sizes else None
        used = model.advance(step, payloads, stated, opinions(committee, sent, step) if model.needs_opinions else None)
        yield {
            "model": model.vector,
            "momentum": model.momentum,
            "accounts": [] if model.accounts is None else model.accounts.table,
            # A rule on coordinates estimates its shares with BLAS, whose bits differ between processors.
            "contributions": [(i, 0 if on_coordinates else one.share, one.distance) for i, one in used.items()],
        }


def masking_node(me, committee, recipe, terms, length):
    """Returns a member's `MaskedUpdates`, with seeded masks and rounding, and its common model."""
    scheme, keys = scheme_of(recipe, committee, length, terms), masking.KEYS[: committee.n]
    member = MaskingMember(scheme, masking.NETWORK, me, masking.SECRETS[me], keys, Random(me).randbytes)
    return masked_updates(member, terms), first_model(noise(length, "start"), recipe, terms, committee.f)


def masks(n=5, f=1, length=4200, steps=14, attack="in turn", sizes=True, average_samples=99.5, **settings):
    committee, terms = Committee(n, f), schedule(steps, average_samples=average_samples)
    recipe = RecipeSettings(name="consensus", secure_aggregation=True, **settings).recipe(committee)
    members, models = zip(*(masking_node(me, committee, recipe, terms, length) for me in range(n)), strict=True)
    if sizes:
        for masked in members:
            masked.norm = TensorNorm([slice(0, 64), slice(64, 512), slice(512, length)])
    first, vector = members[0], models[0].vector
    scheme, before = first.member.scheme, vector.copy()
    for step in range(steps):
        sent, before = round_of(committee, attack, step, steps, vector, vector - before), vector.copy()
        active = tuple(member for member, (_, claim) in sent.items() if claim.steps)
        payloads = {i: first.member.parse(step, i, members[i].take(step, *sent[i])) for i in active}
        opened = Opened(active, masking.opened(scheme, payloads)) if len(active) >= scheme.least_summed else None
        for masked, model in zip(members, models, strict=True):
            masked.opened = opened
            used = masked.advance(step, model)
            if sizes:
                masked.norm.agree([size_codes(np.array([192, 176, 168]), member, step) for member in used], f)
        yield {
            "model": vector,
            "momentum": models[0].momentum,
            "bound": [*first.bound, *first.norm.codes],
            # `kept` is only reported, and its last bits differ between processors.
            "contributions": [*used, *(round(masked.kept or 0.0, 6) for masked in members)],
        }


def shared_noise(length=600, steps=8, **settings):
    """The opened sums are made up, because Gaussian noise has other bits on other processors."""
    committee = Committee(5, 1)
    recipe = RecipeSettings(name="consensus", secure_aggregation=True, shared_noise=True, **settings).recipe(committee)
    terms = schedule(steps, privacy=3.0, noise_multiplier=2.0, clip=1.0, clip_samples=1.0, delta=1e-5)
    masked, model = masking_node(0, committee, recipe, terms, length)
    for step in range(steps):
        members, total = tuple(range(5 - step % 2)), 2**15 * (noise(length, "sum", step) - model.vector)
        masked.opened = Opened(members, Sum(masked.member.scheme, len(members), [], total.astype(np.int32)))
        masked.advance(step, model)
        yield {"model": model.vector, "momentum": model.momentum, "bound": masked.bound}


class ConstrainedSite:
    """Takes the place of a trainer. Its script freezes, prunes and clamps weights, and keeps a padding row.

    The last tensor begins as zeros, and only the first site trains its end.
    """

    cuts = ()
    PADDING, CLAMPED, LATE_FROZEN = slice(160, 176), slice(320, 640), slice(700, 900)
    LAST, RARE = slice(-128, None), slice(-16, None)

    def __init__(self, site, steps):
        layers = nn.Embedding(20, 16, padding_idx=10), nn.Linear(16, 20), nn.Linear(20, 16), nn.Linear(16, 8, False)
        self.module = nn.Sequential(*layers)
        self.exchanged, self._site, self._steps = [*self.module.parameters()], site, steps
        self._model = noise(sum(one.numel() for one in self.exchanged), "start")
        self._model[self.PADDING] = self._model[self.LAST] = 0

    @property
    def vector(self):
        return torch.from_numpy(self._model.copy())

    def step(self, step):
        update = honest_update(self._site, step, self._steps, self._model)
        update[self.PADDING] = 0
        if self._site:
            update[self.RARE] = 0
        if step >= 3:
            update[self.LATE_FROZEN] = 0
        model = self._model + update
        model[self.CLAMPED] = model[self.CLAMPED].clip(-0.5, 0.25)
        return torch.from_numpy(model)

    def abandon_step(self):
        pass

    def adopt(self, vector):
        self._model = vector.numpy().copy()


class TrimmingNode:
    """Proposes and adopts in the order of `ComputeWorker`."""

    def __init__(self, site, recipe, f, steps):
        self.local = LocalStep(ConstrainedSite(site, steps), recipe, f, steps, lambda *_: None, aggregate_received)
        self._chain = recipe.codec and Chain(recipe.codec, self.local.basis.length, self.local.basis.segments)
        self._dtype, self.sent_bytes = recipe.dtype, 0

    def propose(self, slot, vector):
        if not self._chain:
            return to_wire(vector, self._dtype, slot)
        proposal, codes = self._chain.round(slot, vector)
        self._chain.note_proposed(slot, digest_of(proposal), proposal)
        self.sent_bytes += (codes or proposal).nbytes
        return proposal

    def adopt(self, step, outcome):
        model = self.local.adopt(step, outcome)
        if self._chain:
            self._chain.note_adopted(step + 1, model)
        return model


def trimmed(n=5, f=1, steps=14, away=range(4, 5), **settings):
    """In odd steps, each node misses f peers. The last honest node is `away`, and then resynchronises."""
    recipe = RecipeSettings(name="trimmed", **settings).recipe(Committee(n, f))
    nodes = [TrimmingNode(site, recipe, f, steps) for site in range(n - f)]
    for step in range(steps):
        present = nodes[:-1] if f and step in away else nodes
        model = nodes[0].local.trainer.vector.numpy()
        start = model[recipe.slice_at(step, len(model))]
        if f and step == away.stop:
            vectors = [node.local.train(step) for node in present[:-1]]
            vectors.append(present[-1].local.resynchronise(step, 0, vectors[: f + 1]))
        else:
            vectors = [node.local.train(step) for node in present]
        for sub_round in range(recipe.exchanges[0].sub_rounds(step)):
            slot = Slot(step, 0, sub_round)
            false = start + false_update("in turn", step, [one - start for one in vectors], vectors[0] - start)
            rows = [node.propose(slot, one) for node, one in zip(present, vectors, strict=True)]
            rows += [to_wire(false, recipe.dtype, slot)] * f
            gathered = [(rows[i:] + rows[:i])[: n - f * (step % 2)] for i in range(len(present))]
            mixed = [node.local.mix(step, 0, own_first, 0) for node, own_first in zip(present, gathered, strict=True)]
            vectors = [vector for vector, _ in mixed]
        models = np.stack([node.adopt(step, one) for node, one in zip(present, vectors, strict=True)])
        yield {
            "models": models + 0,  # Processors differ in which of −0 and 0 is the smaller one.
            "contributions": [row for _, kept in mixed for row in kept],
            "traffic": [node.sent_bytes for node in nodes],
        }
