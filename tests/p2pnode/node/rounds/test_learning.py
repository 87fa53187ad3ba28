"""Replicas that learn in lockstep, without a protocol."""

from copy import deepcopy
from dataclasses import replace

import numpy as np
import pytest
import torch

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.defence.stages import accounts
from p2pnode.node.rounds.learning import LearningReplica
from p2pnode.node.rounds.replica_config import Features, ReplicaConfig, RoundTerms, SiteOptions
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.training.gradient_weighting.weighting import Weighting
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.payload import Claim


@pytest.fixture(scope="module")
def digits():
    return build("digits", None)


class Largest:
    """An opening or closing round that agrees on the largest byte."""

    length = result_length = 1

    def __init__(self, own=0, applied=None):
        self.own, self.result, self.applied = bytes([own]), None, [] if applied is None else applied

    def propose(self):
        return self.own

    def combine(self, payloads, f):
        return max(payloads)

    def apply(self, result):
        self.result = result[0]
        self.applied.append(self.result)


def replica(task, node, rows=None, rule=None, training=None, codec=None, place=(), features=None, **site):
    training = Training(**{"steps": 2, "local_batch": 13, "momentum": 0.9, "lr": 0.03, **(training or {})})
    recipe = build_recipe("consensus", Committee(5, 1), rule=rule, codec=codec)
    rows = task.part(node, 5, 0, None) if rows is None else rows
    terms = replace(RoundTerms(recipe, training, 1, *place), names=tuple("abcde"))
    config = ReplicaConfig(terms, SiteOptions(node, **site), features or Features())
    return LearningReplica(Trainer(task, rows, 0, node, training, recipe, "cpu"), config)


def learn(replicas, attack=None):
    first, form = replicas[0], replicas[0].model.format
    while (slot := first.position) != first.plan.final:
        updates = [one.propose(slot, lambda: False) for one in replicas]
        if attack is not None:
            false = attack(np.mean([*map(form.decode, updates)], axis=0))
            updates.append(np.zeros_like(updates[0]))
            form.encode(false, Claim(), updates[-1][: form.nbytes])
        for one in replicas:
            one.apply(slot, dict(enumerate(updates)))
    assert len({state(one) for one in replicas}) == 1
    return first.learner.evaluate().accuracy


def state(replica):
    return b"".join(array.tobytes() for array in replica.state())


@pytest.mark.long
def test_class_of_a_single_site_is_learned_but_not_by_the_median(digits):
    _, labels = digits.train.take(rows := torch.arange(len(digits.train)))
    owner = torch.where(labels == 9, 0, rows % 5)
    features, answers = digits.test.take(torch.arange(len(digits.test)))
    recalls = []
    for rule in (None, "median"):
        learn(sites := [replica(digits, i, rows[owner == i], rule, {"steps": 25}) for i in range(5)])
        recalls.append((sites[1].learner.module(features[answers == 9]).argmax(1) == 9).float().mean())
    assert recalls[0] >= 0.6
    assert recalls[1] < 0.2


@pytest.mark.long
def test_attack_that_ruins_the_mean_leaves_the_default_learning(digits):
    def accuracy(rule):
        return learn([replica(digits, i, None, rule, {"steps": 10}) for i in range(4)], lambda mean: -10 * mean)

    assert accuracy("mean") < 0.2
    assert accuracy(None) > 0.9


@pytest.mark.long
@pytest.mark.parametrize("unusual", ["large among small ones that overfit", "only classes of its own"])
def test_unusual_site_keeps_its_weight(digits, unusual):
    _, labels = digits.train.take(rows := torch.arange(len(digits.train)))
    owner = (rows // 50).clamp(max=4) if "large" in unusual else torch.where(labels >= 8, 4, rows % 4)
    training = {"steps": 15, "average_samples": 280.0}
    learn(sites := [replica(digits, i, rows[owner == i], None, training) for i in range(5)])
    assert sites[0].model.accounts.lowered() == {}


@pytest.mark.long
def test_weights_help_where_one_site_has_most_samples(digits):
    parts = torch.arange(len(digits.train)).tensor_split([13, 26, 39, 52])

    def accuracy(average):
        return learn([replica(digits, i, parts[i], None, {"steps": 15, "average_samples": average}) for i in range(5)])

    assert accuracy(280.0) > accuracy(None) + 0.015


@pytest.mark.parametrize(("limit", "hurry", "steps"), [(None, False, 10), (3, False, 3), (None, True, 1)])
def test_slow_site_takes_fewer_steps_and_no_site_reveals_its_size(digits, limit, hurry, steps):
    site = replica(digits, 0, local_steps=limit)
    before = state(site)
    assert site.model.format.claim(site.propose(site.position, lambda: hurry)) == (steps, 0)
    assert state(site) == before


def test_diverged_site_abstains_and_reports_it(digits):
    reported = []
    site = replica(digits, 0, training={"lr": 1e30}, discarded=lambda step, _: reported.append(step))
    update = site.propose(site.position, lambda: False)
    assert site.is_valid(site.position, update)
    assert (site.model.format.claim(update).steps, reported) == (0, [0])


def test_checkpoints_and_transfers_carry_the_whole_state(digits):
    saved = []

    def made(node=0, **options):
        parts = {"opening": Largest(node, applied := []), "closing": Largest(10 + node, applied)}
        return replica(
            digits, node, store=lambda one: saved.append(deepcopy(one)), features=Features(**parts), **options
        ), parts

    learn(sites := [made(node)[0] for node in range(3)])
    done = sites[0]
    done.save()
    done.save()
    (checkpoint,) = saved
    restarted, joined = made(), made()
    restarted[0].restore(checkpoint)
    joined[0].adopt(done.position, np.frombuffer(state(done), np.uint8))
    for site, parts in (restarted, joined):
        assert (site.position, state(site)) == (done.position, state(done))
        assert torch.equal(site.learner.vector, done.learner.vector)
        assert parts["opening"].applied == [2, 12], "in the order of their rounds"

    continued, parts = made(place=(b"next", 2), training={"steps": 4})
    continued.restore(checkpoint)
    assert (continued.position, state(continued)) == (Slot(2, TRAINING), state(done)[:-1] + b"\0")
    assert [part.result for part in parts.values()] == [2, None]


@pytest.mark.long
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("lr", [0.03, 1e30], ids=["trains", "abstains"])
def test_update_keeps_no_byte_of_the_buffer_that_it_is_written_to(digits, codec, lr):
    def written_over(stale):
        site = replica(digits, 0, training={"lr": lr}, codec=codec)
        return site.propose(site.position, lambda: False, np.full(site.plan.update_bytes[TRAINING], stale, np.uint8))

    assert np.array_equal(written_over(0), written_over(255))


def test_state_of_a_round_that_failed_halfway_is_not_saved(digits):
    """A node saves when it stops, also after an error."""
    stored = []
    sites = [replica(digits, node, store=stored.append) for node in range(5)]
    first, slot = sites[0], sites[0].position

    def fails_halfway(*_):
        first.model.vector[0] += 1
        raise MemoryError

    first.model.advance = fails_halfway
    with pytest.raises(MemoryError):
        first.apply(slot, {node: site.propose(slot, lambda: False) for node, site in enumerate(sites)})
    first.save()
    assert stored == []


@pytest.fixture(autouse=True)
def recorded(monkeypatch):
    """These runs are too short for the judges to halve a weight, so the record takes smaller losses too."""
    monkeypatch.setattr(accounts, "_REPORTED_BELOW", 0.8)


class Consortium:
    """Replicas of named members, which restart, fetch states and change their members, while `liar` attacks."""

    def __init__(self, task, seed, rule=None):
        self.rule, self.side = rule, np.random.default_rng(0).normal(size=4810).astype(np.float32)
        self.task, self.random, self.saved, self.network = task, np.random.default_rng(seed), {}, 0
        self.names, self.log = ["a", "b", "c", "d", "liar"], []
        self.sites = {name: self.start(name) for name in self.names[:-1]}
        self.save(*self.sites)

    def start(self, name):
        training = Training(steps=100, local_batch=4, momentum=0.0, lr=0.03)
        recipe = build_recipe("consensus", Committee(len(self.names), 1), rule=self.rule, local_steps=5)
        terms = RoundTerms(recipe, training, 1, bytes([self.network]), names=tuple(self.names))
        site = SiteOptions(self.names.index(name), store=lambda one: self.saved.update({name: deepcopy(one)}))
        trainer = Trainer(self.task, self.task.part(ord(name) % 5, 5, 0, None), 0, site.me, training, recipe, "cpu")
        weighting = self.task.optimiser and Weighting(trainer.exchanged, site.me, 1, training.steps)
        return LearningReplica(trainer, ReplicaConfig(terms, site, Features(weighting=weighting)))

    def save(self, *names):
        for name in names:
            self.sites[name].save()

    def restart(self, name):
        self.sites[name] = site = self.start(name)
        site.restore(deepcopy(self.saved[name]))
        for slot, updates in self.log[site.position.step :]:
            site.apply(slot, updates)

    def fetch(self, name):
        peer = next(site for other, site in self.sites.items() if other != name)
        self.sites[name] = self.start(name)
        self.sites[name].adopt(peer.position, np.frombuffer(state(peer), np.uint8))
        self.save(name)

    def change(self, name):
        """Replaces a member by a new one, and gives all others new indices."""
        del self.sites[name]
        self.save(*self.sites)
        self.network += 1
        new = chr(ord("d") + self.network)
        self.names = self.random.permutation([*self.sites, new, "liar"]).tolist()
        for other in self.sites:
            self.restart(other)
        self.fetch(new)

    def round(self):
        first = next(iter(self.sites.values()))
        slot, form = first.position, first.model.format
        sent = {name: site.propose(slot, lambda: False) for name, site in self.sites.items()}
        mean, lie = np.mean([*map(form.decode, sent.values())], axis=0), np.zeros_like(next(iter(sent.values())))
        form.encode(mean + self.side, Claim(), lie[: form.nbytes])
        sent["liar"] = lie
        self.log.append((slot, {index: sent[name] for index, name in enumerate(self.names)}))
        for site in self.sites.values():
            site.apply(*self.log[-1])

    def run(self):
        for event in self.random.permutation([self.restart] * 9 + [self.fetch] * 4 + [self.change] * 3):
            self.save(*(name for name in self.sites if self.random.random() < 0.3))
            self.round()
            event(self.random.choice([*self.sites]).item())
            assert len({state(site) for site in self.sites.values()}) == 1, "the states differ"
        return next(iter(self.sites.values())).model.accounts.lowered()[self.names.index("liar")]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_accounts_outlast_restarts_fetched_states_and_changes_of_members(digits, seed):
    assert Consortium(digits, seed).run().rounds >= 6


@pytest.mark.long
def test_accounts_outlast_them_under_adam_too(digits):
    task = replace(digits, optimiser=lambda module: torch.optim.Adam(module.parameters(), 0.02))
    assert Consortium(task, 0).run().rounds >= 3  # Other seeds and processors give 4 to 8.


def judged(site):
    """Returns the opinions of this site, by the members' names."""
    return dict(zip(site.config.terms.names, site.model.judges[0].opinions().tolist(), strict=True))


@pytest.mark.long
def test_opinions_outlast_a_restart_of_all_sites_and_a_change_of_members(digits):
    consortium = Consortium(digits, 0)
    for _ in range(20):
        consortium.round()
    before = judged(consortium.sites["a"])
    assert before["liar"] > 0
    consortium.change("d")
    assert judged(consortium.sites["a"]) == {name: before.get(name, 0) for name in consortium.names}
    consortium.round()
    lowered = consortium.sites["e"].model.accounts.lowered()
    assert [consortium.names[member] for member in lowered] == ["liar"]


def test_network_without_attackers_continues_a_checkpoint_that_has_a_judge(digits):
    stored = []
    (judging := replica(digits, 0, store=stored.append)).save()
    terms = replace(judging.config.terms, f=0, network=b"next")
    following = LearningReplica(judging.learner, replace(judging.config, terms=terms))
    following.restore(stored[0])
    assert (len(judging.model.judges), following.model.judges) == (1, [])
    assert judging.plan.update_bytes[1] - following.plan.update_bytes[1] == 5


@pytest.mark.long
def test_replica_that_forgets_the_accounts_at_a_restart_diverges(digits, monkeypatch):
    restore = LearningReplica.restore

    def forgetting(self, checkpoint):
        restore(self, checkpoint)
        self.model.accounts.table.fill(0)

    monkeypatch.setattr(LearningReplica, "restore", forgetting)
    with pytest.raises(AssertionError, match="the states differ"):
        Consortium(digits, 1).run()


def test_fetched_state_replaces_the_measured_length_of_the_model(digits):
    site, peer = replica(digits, 0), replica(digits, 1)
    site.propose(site.position, lambda: False)
    peer.model.vector[:] = 2
    site.adopt(site.position, np.concatenate([array.view(np.uint8) for array in peer.state()]))
    assert site.model.squared_length == 4 * len(site.model.vector)


def test_checkpoint_has_the_judges_last_round_also_if_the_learner_has_failed_to_adopt_it(digits):
    def fails(_):
        raise MemoryError

    stored = []
    sites = [replica(digits, node) for node in range(5)]
    slot = sites[0].position
    updates = {node: site.propose(slot, lambda: False) for node, site in enumerate(sites)}
    sound, failing = (replica(digits, 0, store=stored.append) for _ in range(2))
    sound.apply(slot, updates)
    failing.learner.adopt = fails
    with pytest.raises(MemoryError):
        failing.apply(slot, updates)
    sound.save(), failing.save()
    assert (judged := sound.model.judges[0].state())
    assert all(np.array_equal(stored[1].tensors[name], array) for name, array in judged.items())
