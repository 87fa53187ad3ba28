"""Draws a network from a seed, and runs it with real nodes while its left-out site behaves in different ways."""

import hashlib
import json
import os
import shutil
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from random import Random
from unittest.mock import patch

import numpy as np
import torch
import uvloop
from safetensors import safe_open
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.config.genesis import LeftOut
from p2pnode.config.leave_one_out import without
from p2pnode.config.site.home import Home
from p2pnode.loop import environment
from p2pnode.loop.background.node_thread import NodeThread
from p2pnode.node.rounds.learning import LearningReplica
from p2pnode.node.runtime.build import build_node
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.storage.homes.run_sets import enter_run
from p2pnode.testbed.attacks.byzantine_node import byzantine
from p2pnode.training.parameters import weights
from p2pnode.training.tasks.user_task import make_task
from tests.full_rounds import never_hurried
from tests.loopback import PATIENCE_S, LogBook, found_network
from tests.loops import results, started
from tests.running_nodes import run_all

HONEST, OTHER_DATA = "honest", "other data"

ON_UPDATES = (
    *("alie", "ipm=10", "sign-flip", "fan", "drift", "mimic", "anti-elimination", "dissensus", "strongest", "random"),
    *("zero", "huge", "stale", "zero-steps"),
)
INVALID = ("nan", "inf", "wrong-length")
"""No round has such an update. With f = 0, a round needs all members, so these attacks stop the network."""
ON_SCORES = ("scores-better", "scores-worse", "scores-opposite")
ON_SIZES = ("sizes-zero", "sizes-huge", "sizes-mute", "sizes-scatter")
ON_DATA = ("label-flip", "false-labels", "erase-class", "backdoor", "false-statistics")
ON_FEATURES = ("poison", "poison-orthogonal", "poison-alie")

FEATURES, CLASSES, ROUNDS = 4, 3, 4


@dataclass(frozen=True)
class Case:
    """A network, its left-out site, and how that site behaves in the runs that are compared with its honest one."""

    seed: int
    source: str
    nodes: int
    f: int
    left_out: int
    rule: str | None = None
    codec: str = "float32"
    batch_norm: bool = False
    adam: bool = False
    balance: bool = False
    by_samples: bool = False
    keep_best: bool = False
    behaviours: tuple[str, ...] = (OTHER_DATA,)


def draw(seed):
    random = Random(seed)
    source, (nodes, f) = random.choice(["table", "task", "script"]), random.choice([(4, 1), (4, 1), (5, 1), (3, 0)])
    coded, rule = source != "table", random.choice([None, None, "mean", "trimmed-mean", "geometric-median"])
    adam = coded and random.random() < 0.7
    kinds = [ON_UPDATES + INVALID * f, ON_SCORES, *[ON_SIZES] * adam]
    kinds += {"table": [ON_DATA], "task": [ON_DATA + ON_FEATURES], "script": []}[source]
    case = Case(
        seed,
        source,
        nodes,
        f,
        random.randrange(nodes),
        rule,
        random.choice(["float32", "int8"]),
        batch_norm=coded and random.random() < 0.7,
        adam=adam,
        balance=source != "script" and random.random() < 0.6,
        by_samples=rule != "trimmed-mean" and random.random() < 0.6,
        keep_best=random.random() < 0.6,
        behaviours=(OTHER_DATA, *(random.choice(kind) for kind in random.sample(kinds, 2))),
    )
    # That attack needs something to lie about.
    return replace(case, balance=True) if "false-statistics" in case.behaviours and source == "task" else case


def samples(case, site, *, other=False):
    """Each site has its own number of samples, skew of classes and scale. Other data also follow another law."""
    random = np.random.default_rng([case.seed, site, other])
    labels = random.choice(CLASSES, 60 + 25 * site + 200 * other, p=random.dirichlet([4.0] * CLASSES))
    centres = np.random.default_rng([case.seed, other]).normal(size=(CLASSES, FEATURES))
    features = (centres[labels] + random.normal(size=(len(labels), FEATURES))) * (1 + site / 4) + 3 * other
    return torch.tensor(features, dtype=torch.float32), torch.tensor(labels)


def module(case):
    """The weights are drawn without torch's global generator, which the sites' threads share."""
    middle = [nn.BatchNorm1d(6)] if case.batch_norm else []
    model, draws = nn.Sequential(nn.Linear(FEATURES, 6), *middle, nn.Tanh(), nn.Linear(6, CLASSES)), torch.Generator()
    for layer in (model[0], model[-1]):
        for each in layer.parameters():
            each.data.uniform_(-0.5, 0.5, generator=draws.manual_seed(case.seed))
    return model


def optimizer(case, model):
    return torch.optim.Adam(model.parameters(), 0.05) if case.adam else torch.optim.SGD(model.parameters(), 0.2)


def found(case, folder):
    """Returns the genesis of the main run. The folder gets the homes."""
    training = {"average_samples": 100.0 if case.by_samples else None, "local_batch": 8}
    training |= {"balance": True, "class_shares": "agreed"} if case.balance else {}
    # An update of the wrong length never arrives, so the peers wait for it as long as their patience lasts.
    patience = 2.0 if "wrong-length" in case.behaviours else PATIENCE_S
    recipe = {"name": "consensus", "local_steps": 3, "rule": case.rule, "codec": case.codec, "patience": patience}
    scoring, start, settings = {"score_every": 1, "keep_best": case.keep_best, "leave_one_out": True}, None, {}
    if case.source == "table":
        target = {"name": "y", "categories": list(map(str, range(CLASSES)))}
        columns = [{"name": f"x{column}"} for column in range(FEATURES)]
        training |= {"task": "table", "data": {"columns": columns, "target": target, "statistics": "agreed"}}
        settings = {"table": "table.csv", "compare": False}
    else:
        training |= {"task": "own", "model": asdict(weights.fingerprint(module(case)))}
        start = weights.to_safetensors(module(case), {})
        recipe |= {"gradient_weighting": case.adam}
    options = {"recipe": recipe, "training": training, "scoring": scoring, "start": start}
    return found_network(folder, case.nodes, case.f, steps=ROUNDS, start_wait_s=PATIENCE_S, **options, **settings)[0]


@dataclass(frozen=True)
class Outcome:
    """`model` is a digest of the certified weights and statistics. So many rounds had a `sent` update of that site."""

    model: str
    sent: int


def run(case, founded, main, behaviour, folder):
    """Runs the network without the left-out site, in a copy of the homes."""
    shutil.copytree(founded, folder)
    homes, name = [Home(folder / member.name) for member in main.members], main.members[case.left_out].name
    # The main run's hash depends on all sites if their scores have stopped it. So that must have no effect either.
    left_out = LeftOut(member=name, main=hashlib.sha256(behaviour.encode()).hexdigest())
    for home in homes:
        enter_run(home, without(main, name).model_copy(update={"left_out": left_out}))
    data = [samples(case, site, other=site == case.left_out and behaviour == OTHER_DATA) for site in range(case.nodes)]
    liar = None if behaviour in (HONEST, OTHER_DATA) else byzantine(homes[case.left_out], [behaviour], [name])
    rounds, advance = set(), LearningReplica.advance

    def watched(replica, agreed, *others):
        slot, update = agreed.slot, agreed.payloads.get(case.left_out)
        if slot.exchange == TRAINING and update is not None and replica.model.format.claim(update).steps:
            rounds.add(slot.step)
        advance(replica, agreed, *others)

    with never_hurried(), patch.object(LearningReplica, "advance", watched):
        (_run_scripts if case.source == "script" else _run_tasks)(case, homes, data, liar)
    (model,) = {_digest(home) for site, home in enumerate(homes) if site != case.left_out}
    return Outcome(model, len(rounds))


def _run_tasks(case, homes, data, liar):
    def node(site):
        (features, labels), task = data[site], None
        if case.source == "table":
            rows = (
                ",".join(map(str, [*row, label])) for row, label in zip(features.tolist(), labels.tolist(), strict=True)
            )
            header = ",".join([*(f"x{column}" for column in range(FEATURES)), "y"])
            (homes[site].path / "table.csv").write_text("\n".join([header, *rows]) + "\n")
        else:
            own = (lambda model: optimizer(case, model)) if case.adam else None
            train, test = (features[20:], labels[20:]), (features[:20], labels[:20])
            task = make_task("own", lambda: module(case), train, cross_entropy, test=test, optimiser=own)
        tamper, prepare = (liar.tamper, liar.prepare) if liar and site == case.left_out else (None, None)
        built = build_node(homes[site], LogBook(), tamper, prepare, task=task)
        if site == case.left_out:
            built.worker.replica.training.abstains = False  # Its updates must have no effect, also if it sends some.
        return built

    async def run_nodes():
        await run_all(*map(node, range(case.nodes)))

    uvloop.run(run_nodes())


def _run_scripts(case, homes, data, liar):
    def script(site):
        (features, labels), model, draws = data[site], module(case), torch.Generator().manual_seed(site)
        steps = optimizer(case, model)

        def evaluate(scored):
            return {"loss": cross_entropy(scored(features[:20]), labels[:20]), "samples": 20}

        options = {"samples": len(labels), "evaluate": evaluate, "console": "none"}
        with suppress(SystemExit), p2pnode.attach(model, steps, homes[site].path, **options) as network:
            while not network.finished:
                rows = torch.randint(20, len(labels), (8,), generator=draws)
                cross_entropy(model(features[rows]), labels[rows]).backward()
                steps.step()
                steps.zero_grad()

    def tamper(thread):
        return liar.tamper if liar and thread._home.path == homes[case.left_out].path else None

    with ExitStack() as patched:
        patched.enter_context(patch.dict(os.environ, {environment.LEFT_OUT: homes[case.left_out].path.name}))
        patched.enter_context(patch.object(NodeThread, "_tamper", tamper))
        results(started(script, site) for site in range(case.nodes))


def _digest(home):
    assert json.loads(home.result.read_bytes())["certified"]
    with safe_open(home.model, "numpy") as file:
        digest = hashlib.sha256(file.metadata().get("data", "").encode())
        for name in sorted(file.keys()):
            digest.update(file.get_tensor(name).tobytes())
    return digest.hexdigest()


def outcomes(case, folder):
    """Returns the outcome of the case for each behaviour of its left-out site, the honest one first."""
    main = found(case, folder / "founded")
    behaviours = enumerate((HONEST, *case.behaviours))
    return {one: run(case, folder / "founded", main, one, folder / str(number)) for number, one in behaviours}


def effects(found):
    """Returns the behaviours under which the model is not the one that the honest site leads to."""
    return [behaviour for behaviour, outcome in found.items() if outcome.model != found[HONEST].model]
