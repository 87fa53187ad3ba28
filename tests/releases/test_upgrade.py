"""An unfinished run of each release goes on under today's rule, and no crash during its upgrade loses anything."""

import json
from io import BytesIO

import numpy as np
import pytest
import torch
import uvloop
from torch.utils._pytree import tree_leaves

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.network.link import other_network_error
from p2pnode.node.rounds.masked.earlier_sums import earlier_sums
from p2pnode.node.runtime.startup.member import open_run
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.storage.checkpoint import load_checkpoint
from p2pnode.storage.round_log import RoundLog
from p2pnode.system.network_name import network_name
from tests.faults import test_runs
from tests.loopback import LogBook
from tests.raising import raises
from tests.releases.resuming import assert_one_certified_model
from tests.running_nodes import make, run_all

pytestmark = pytest.mark.long

crashes = test_runs.crashes

HUBER, TRIMMED, MASKED = "judged-huber-mean", "judged-trimmed-mean", "mean"

RUNS = {
    ("ed30eb0", None): (TRIMMED, 0.104),
    ("8267d2e", None): (TRIMMED, 0.104),
    ("8ecb17f", None): (HUBER, 0.0717),
    ("e53cc0b", "masked"): (MASKED, None),
    ("8788f7f", "plain"): (HUBER, 0.07045),
    ("ec9eb0ee", "memory"): (HUBER, 0.07947),
    ("ec9eb0ee", "trimmed"): (TRIMMED, 0.078),
    ("d84338d4", "rotated"): (TRIMMED, 0.079),
    ("d84338d4", "adam"): (HUBER, 0.090),
    ("fab99b31", "sized"): (HUBER, 0.100),
    ("fab99b31", "chain"): (TRIMMED, 0.074),
    ("fab99b31", "masks"): (MASKED, 0.080),
    ("485df072", "judged"): (HUBER, 0.078),
    ("485df072", "trimmed"): (None, 0.078),
    ("ebfd63c9", "bits"): (HUBER, 0.0795),
    ("ebfd63c9", "trimmed"): (HUBER, 0.0811),
}
"""The rule after the upgrade, or None if the run needs no upgrade; and the loss with which its own release ends it."""

OUTDATED = [run for run, (rule, _) in RUNS.items() if rule]


def tensors_in(saved):
    state = torch.load(BytesIO(saved.tobytes()), weights_only=True)
    return [leaf.tolist() for leaf in tree_leaves(state) if isinstance(leaf, torch.Tensor)]


def opened(home):
    return open_run(home, NodeConfig.load(home.config), LogBook())


@pytest.mark.usefixtures("full_rounds")
@pytest.mark.parametrize(("release", "network"), RUNS)
def test_run_goes_on_where_it_stopped_and_ends_as_well(homes, frozen, call, release, network):
    (rule, loss), old = RUNS[release, network], Genesis.load(homes[0].genesis)
    saved = [load_checkpoint(home.checkpoint, old.network).step for home in homes]

    async def work():
        nodes = [make(home) for home in homes]
        assert [node.worker.model_step for node in nodes] == saved
        return nodes, await run_all(*nodes)

    new = old.up_to_date
    for home, node, result in zip(homes, *uvloop.run(work()), strict=True):
        events = dict(node._log.events)
        assert not {"file unusable", "fault", "evidence discarded", "peer scores discarded"} & events.keys()
        reasons = [one["reason"] for one in node._log.of("run upgraded")]
        assert (len(reasons), Genesis.load(home.genesis)) == (rule is not None, new)
        assert all(f"rule {rule}" in reason and network_name(new.network) in reason for reason in reasons)
        assert (result.steps, result.failure, result.skipped) == (old.training.steps, None, 0)
        assert result.accuracy > 0.95 if loss is None else result.loss < loss + 0.02
        assert set(node.faults.proofs) == ({4} if len(homes) < len(old.members) else set())
    assert rule in (None, new.resolved_recipe.exchanges[0].rule)
    if old.ends_certified:
        assert_one_certified_model(homes, frozen, call)


@pytest.mark.parametrize(("release", "network"), [("d84338d4", "adam"), ("485df072", "judged")])
def test_node_never_shares_a_network_with_its_earlier_release(frozen):
    """A link needs equal hashes, and the earlier release refuses a genesis with a revision above its own."""
    old, new = Genesis.load(frozen / "genesis.json"), opened(Home(frozen / "a"))
    assert new.recipe.revision > 9
    assert other_network_error(old.network, new).code == "link.not-upgraded"


@pytest.mark.parametrize(("release", "network"), [("d84338d4", "adam")])
def test_upgrade_keeps_model_optimizer_and_scores(homes):
    old = load_checkpoint(homes[0].checkpoint, Genesis.load(homes[0].genesis).network).tensors
    replica = (node := make(homes[0])).worker.replica
    now, optimizer = replica.update.common_state(), replica.learner.local_state()["optimiser"].numpy()
    for name in ("model", "outer_momentum"):
        assert now[name].tobytes() == old[name].tobytes(), name
    assert tensors_in(optimizer) == tensors_in(old["optimiser"]) != []
    scores = {step: entry.own for step, entry in node.worker.scores.record.rounds.items()}
    replica.propose(replica.position, lambda: False)
    assert {step: entry.own for step, entry in node.worker.scores.record.rounds.items()} == scores
    assert [step for step, score in scores.items() if score is not None] == [0, 10, 20]
    assert node.core.engine.present_step == node.status()["step"] == 24, "no change takes effect before that round"
    assert old["accounts"].any()
    assert not now["accounts"].any(), "today's rule would misread those of the former one"


@pytest.mark.parametrize(("release", "network"), [*OUTDATED, ("e53cc0b", "private"), ("5cfcf9a7", "set")])
def test_upgrade_loses_nothing_at_any_crash(frozen, crashes):
    home = Home(frozen / "a")
    old = Genesis.load(home.genesis)

    stages = [old]
    while stages[-1].is_outdated:
        stages.append(stages[-1].upgraded())

    def upgrade():
        genesis = opened(home)
        return genesis, earlier_sums(home, genesis) if old.recipe.secure_aggregation else None

    def kept():
        files = (path for path in home.path.rglob("*") if path.is_file())
        return {path: path.read_bytes() for path in files if path not in (home.genesis, home.runs / "index.json")}

    before, outcomes, cases = kept(), [], 0
    before = {path: data for path, data in before.items() if path.name != "genesis.json"}
    for _ in crashes(home, lambda: outcomes.append(upgrade())):
        cases += 1
        assert Genesis.load(home.genesis) in stages
        assert upgrade() == outcomes[0]
        assert kept().items() >= before.items()
        assert Genesis.load(home.ended_genesis(old.network.hex())) == old
    assert outcomes[0][0] == old.up_to_date
    assert cases >= 5


@pytest.mark.parametrize(("release", "network"), [("e53cc0b", "masked")])
def test_site_with_masks_never_goes_back(frozen):
    home = Home(frozen / "a")
    saved, worker = home.checkpoint.read_bytes(), make(home).worker
    with raises("run.no-common-model", P2PNodeError, match="p2pnode export .* `p2pnode next propose .* --start"):
        worker.adopt(Slot(14, TRAINING), np.zeros(worker.plan.state_bytes, np.uint8))
    worker.save()
    assert home.checkpoint.read_bytes() == saved


@pytest.mark.parametrize(("release", "network"), [("d84338d4", "adam")])
def test_site_starts_after_it_has_missed_the_upgrade_and_a_change(frozen):
    home = Home(frozen / "a")
    upgraded = opened(home)
    next_genesis(upgraded, ChangeDocument(network=upgraded.network.hex(), steps=120), 50).save(home.genesis)
    worker = make(home).worker
    assert (worker.model_step, worker.plan.first.step, worker.replica.model.accounts.table.any()) == (24, 50, False)


@pytest.mark.parametrize(("release", "network"), [("e53cc0b", "masked")])
def test_members_of_an_opened_sum_outlast_the_log(frozen):
    home = Home(frozen / "a")
    sums = earlier_sums(home, genesis := opened(home))
    list(RoundLog(home.rounds, genesis.network).recover())
    assert sums[15] == list("abcde"), "the round after the checkpoint"
    assert (earlier_sums(home, genesis), list(home.rounds.iterdir())) == (sums, [])


@pytest.mark.parametrize("release", ["ed30eb0", "8267d2e"])
def test_rate_of_the_first_release_keeps_its_meaning(frozen):
    Genesis.load(genesis := frozen / "a" / "genesis.json").save(genesis)
    assert opened(Home(frozen / "a")).training.lr == 0.05


@pytest.mark.parametrize("release", ["fab99b31"])
def test_change_that_was_decided_under_a_former_rule_still_leads_to_its_network(frozen):
    old = Genesis.load(frozen / "genesis.json")
    following = next_genesis(old, ChangeDocument(network=old.network.hex(), steps=200), 20, decided=True)
    assert (following.recipe, following.training.steps) == (old.recipe, 200)


@pytest.mark.parametrize("release", ["8ecb17f"])
def test_changes_wait_for_the_upgrade(frozen, call):
    code, _, error = call("members", "propose", frozen / "a", "--steps", "+5")
    assert (code, "run the node first" in " ".join(error.split())) == (2, True)
    opened(Home(frozen / "a"))
    assert call("members", "propose", frozen / "a", "--steps", "+5")[0] == 0


@pytest.mark.parametrize(
    ("release", "network", "name", "code"), [("ec9eb0ee", "study", "node0", 0), ("d84338d4", "failed", "a", 1)]
)
def test_finished_run_stays_as_it_is(frozen, forks, name, code):
    home = Home(frozen / name)
    home.config.write_text(home.config.read_text().replace("shutdown_grace_s", "# ") + "shutdown_grace_s = 0.0\n")
    before = [file.read_bytes() for file in (home.genesis, home.checkpoint, home.result)]
    with raises("run.finished-earlier", ConfigError, match="p2pnode export"):
        make(home)
    with forks.within(frozen) as start:
        start("run", home.path).ends(code)
    assert [file.read_bytes() for file in (home.genesis, home.checkpoint, home.result)] == before
    assert "run upgraded" not in {json.loads(line)["event"] for line in home.log.read_text().splitlines()}
