"""Lists the sections of Newton's method. The first takes the place of the update."""

from p2pnode.defence.common_model import CommonModel
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.newton.guarded import GuardedNewtonSection
from p2pnode.node.rounds.newton.plain import PlainNewtonSection
from p2pnode.node.rounds.newton.run import NewtonRun
from p2pnode.node.rounds.newton.study import StudySection
from p2pnode.node.rounds.replica_config import ReplicaConfig
from p2pnode.node.rounds.sections.section import Section


def newton_sections(
    run: NewtonRun, config: ReplicaConfig, model: CommonModel, training: LocalTraining
) -> list[Section]:
    """Returns the section of the model, and then that of the estimates, if the network computes any."""
    if (masked := config.features.masked) is not None:
        from p2pnode.node.rounds.newton.masked import MaskedNewtonSection  # Other networks never load the masks.

        return [MaskedNewtonSection(run, model, training, masked)]
    of_model = (GuardedNewtonSection if run.fit.robust else PlainNewtonSection)(run, model, training, config.terms)
    return [of_model] if run.study is None else [of_model, StudySection(run, run.study, training, config.site.me)]
