"""Reads a study's estimates from a home, and checks that the members have signed them."""

from p2pnode.config.genesis import Genesis
from p2pnode.config.newton import NARROWER, is_linear_table, regression_of, too_wide_for_estimates
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.export.trained_model import of_one_run
from p2pnode.node.rounds.certified.certificate import NotCertified, verify_model
from p2pnode.outputs.estimates import EstimatesJson
from p2pnode.sitedata.fit_record import read_fit
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.regression.estimates import EstimatesTable
from p2pnode.storage.homes.run_files import network_of


def read_estimates(home: Home) -> EstimatesJson:
    """Returns the estimates of the run that the home stands for. That of a set is its main run.

    Raises:
        ConfigError: with the reason, if the run has none, or has not finished.
        NotCertified: if a file differs from what the members have signed.
    """
    home = of_one_run(home)
    genesis = Genesis.load(home.genesis)
    if not genesis.has_estimates:
        cause, remedy = _why_none(genesis)
        raise ConfigError(f"{home.path}: this run has no estimates, {cause}", remedy=remedy, code="estimates.none")
    if not network_of(home.model) == network_of(home.model_certificate) == genesis.network.hex():
        raise ConfigError(
            f"{home.path}: the members have not signed any estimates of this run yet",
            remedy="run the node until it has finished",
            code="estimates.unfinished",
        )
    verified, model = verify_model(home.model, genesis, home.model_certificate), TableModel.load(home.model)
    study = read_fit(home, genesis).study
    if study is None or model.outcome is None or model.outcome.estimates != study.digest:
        raise NotCertified(
            f"{home.fit}: it lacks the estimates that the members have signed",
            remedy="copy it from another member",
            code="certificate.other-estimates",
        )
    table = EstimatesTable(model.schema, study)
    return {
        "network": verified.network,
        "signers": verified.signers,
        "regression": regression_of(model.schema),
        "terms": table.terms(),
        "fits": table.fits(),
        "sites": table.sites(),
        "notes": table.notes(genesis.f),
    }


def _why_none(genesis: Genesis) -> tuple[str, str]:
    """Returns why a run computes no estimates, and what would give them."""
    training, schema = genesis.training, genesis.training.data
    if schema is None or not is_linear_table(schema):
        return "because only the linear model of a table has any", "train with --table and --model linear"
    if training.privacy is not None:
        remedy = "train without --privacy, if the members may learn exact sums of your rows"
        return "because the noise of --privacy does not cover their sums", remedy
    if genesis.recipe.secure_aggregation:
        cause = (
            "because of its masks. The fits without one site would reveal that site's sums. Masked sums are also "
            "rounded and clipped, and do not say which rows they have, so even the pooled fit would be uncertain"
        )
        return cause, "train without --secure-aggregation; `p2pnode coefficients` prints the model without intervals"
    if genesis.left_out is not None:
        return f"because it leaves {genesis.left_out.member} out", "ask for those of the main run"
    if too_wide := too_wide_for_estimates(schema, len(genesis.members)):
        return f"because {too_wide}", NARROWER
    return "because it trains by gradient descent", "begin the next run by `p2pnode next propose HOME --newton`"
