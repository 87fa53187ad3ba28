"""Lists the sections that a network's rounds have."""

from p2pnode.defence.common_model import CommonModel
from p2pnode.defence.stages.fold import Fold
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.replica_config import ReplicaConfig
from p2pnode.node.rounds.sections.extra_round import ExtraRoundSection
from p2pnode.node.rounds.sections.gradient_sizes import GradientSizesSection
from p2pnode.node.rounds.sections.opinions import OpinionsSection
from p2pnode.node.rounds.sections.scores import ScoresSection
from p2pnode.node.rounds.sections.section import Section
from p2pnode.node.rounds.sections.update import PlainUpdateSection
from p2pnode.protocols.rounds.plan import CLOSING, OPENING


def list_sections(config: ReplicaConfig, model: CommonModel, training: LocalTraining) -> list[Section]:
    """Returns the sections in the order of their bytes in a payload, and of their arrays in the common state."""
    terms, site, features = config.terms, config.site, config.features
    sections: list[Section]
    if features.newton is None:
        sections = _update_sections(config, model, training)
    else:
        from p2pnode.node.rounds.newton.listing import newton_sections  # Other networks never load it.

        sections = newton_sections(features.newton, config, model, training)
    if features.opening is not None:
        sections.append(ExtraRoundSection("opening", OPENING, features.opening, terms.f, site))
    if features.closing is not None:
        kind = CLOSING if features.scores is None or features.scores.pooling is None else features.scores.pooling
        sections.append(ExtraRoundSection("closing", kind, features.closing, terms.f, site))
    if features.weighting is not None:
        update = sections[0]
        assert isinstance(update, PlainUpdateSection), "under masks, no size of a row may leave a site"
        sections.append(GradientSizesSection(features.weighting, training, update))
    if model.needs_opinions:
        assert isinstance(sections[0], PlainUpdateSection), "under masks, no member can be judged"
        fold = Fold(model.format.shapes, site.secret)
        sections.append(OpinionsSection(model, sections[0], fold, terms.names, site.me))
    if features.scores is not None:
        sections.append(ScoresSection(features.scores, training, model))
    return sections


def _update_sections(config: ReplicaConfig, model: CommonModel, training: LocalTraining) -> list[Section]:
    if (masked := config.features.masked) is None:
        assert not training.shares_noise, "a share of the noise hides nothing without masks"
        return [PlainUpdateSection(model, training, config.site, config.terms.training.steps)]
    from p2pnode.node.rounds.masked.section import MaskedUpdateSection  # Other networks never load the masks.

    assert config.terms.left_out is None, "a masked update cannot be taken out of the sum"
    update = MaskedUpdateSection(model, training, config.site, masked, config.features.tensor_sizes)
    return [update] if update.sizes is None else [update, update.sizes]
