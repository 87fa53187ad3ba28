"""Gives simulated nodes the scoreboard of real ones."""

from p2pnode.config.scoring import default_interval
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.rounds.scores.examiner import TrainerExaminer
from p2pnode.node.rounds.scores.scoreboard import Scoreboard, Terms
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.training.trainer import Trainer


def scoreboard(scenario: Scenario, member: PeerId, trainer: Trainer) -> Scoreboard | None:
    """None without `keep_best`, as scores then change no model."""
    if not scenario.keep_best:
        return None
    names, every = [f"node{one}" for one in range(scenario.nodes)], default_interval(scenario.steps, keep_best=True)
    terms = Terms(names, names[member], scenario.f, 0, scenario.steps, every, keep_best=True)
    examiner = TrainerExaminer(trainer, NodeConfig.model_fields["evaluate_samples"].default, lambda: False)
    return Scoreboard(terms, trainer, examiner, pools=False)
