"""Writes the methods of a study on tables, in paragraphs that an author can take into a paper."""

from collections.abc import Iterable, Iterator

from p2pnode.cli.rendering.estimates import MEASURES, amount, has_ratios, mean_time
from p2pnode.cli.rendering.names import Names
from p2pnode.cli.rendering.testnet import convergence
from p2pnode.config.data_schema import DataSchema
from p2pnode.config.genesis import Genesis
from p2pnode.config.newton import CELL_PATIENTS_MIN, ROWS_PER_TERM, regression_of
from p2pnode.outputs.estimates import MOVE_MIN, EstimatesJson
from p2pnode.outputs.left_out import LeftOutJson
from p2pnode.outputs.study import GroupJson, StudyTableJson
from p2pnode.outputs.summary import NewtonJson
from p2pnode.sitedata.study_table import ALL_SITES
from p2pnode.sitedata.wording import counted
from p2pnode.system.network_name import network_name
from p2pnode.version import __version__

_REGRESSIONS = {
    "linear": "linear regression",
    "logistic": "logistic regression",
    "multinomial": "multinomial logistic regression",
    "poisson": "Poisson regression",
    "cox": "Cox proportional hazards regression",
}

_ERRORS = {
    "model": "Standard errors are model-based",
    "sandwich": "Standard errors are robust (sandwich) ones, as the counts vary more than a Poisson model expects",
    "cluster": "Standard errors are robust (sandwich) ones, clustered by patient",
}


def paragraphs(
    genesis: Genesis,
    names: Names,
    estimates: EstimatesJson | None,
    table: StudyTableJson | None,
    left_out: LeftOutJson | None,
    version: str | None,
    newton: NewtonJson | None,
) -> list[str]:
    """Returns the paragraphs on the data, the estimates, the prediction model and the software.

    Args:
        version: the version of p2pnode that ran the study, or None if its result does not say that.
        newton: how the fit of the prediction model has ended, or None if gradient descent has trained it.
    """
    schema = genesis.training.data
    assert schema is not None
    described = _exact_rows(table)
    if estimates is not None and estimates["fits"][0]["converged"] and estimates["sites"]:
        described = estimates["sites"][-1]
    found = [
        [*_rows(described, estimates, names), *_excluded(table, names), *_outcome(schema, described, estimates, names)],
        [*_variables(schema, is_adjusted=estimates is not None), *_empty_cells(schema, described, estimates)],
        [] if estimates is None else [*_estimates(schema, estimates, names)],
        [*_prediction_model(genesis, schema, left_out, newton, has_estimates=estimates is not None)],
        [*_software(genesis, estimates, version)],
    ]
    return [" ".join(sentences) for sentences in found if sentences]


def _exact_rows(table: StudyTableJson | None) -> GroupJson | None:
    """Returns the figures of all sites of a testnet, or else those of the site that makes the report."""
    exact = [group for group in (table["groups"] if table else ()) if group["source"] == "exact"]
    return exact[-1] if exact and not isinstance(exact[-1]["rows"], str) else None


def _rows(group: GroupJson | None, estimates: EstimatesJson | None, names: Names) -> Iterator[str]:
    if group is None:
        return
    if estimates is None or group not in estimates["sites"]:
        yield f"{_whose(group, names)} had {amount(group['rows'])} rows with an outcome."
    else:
        total, sites = estimates["sites"][-1], estimates["fits"][0]["sites"]
        patients = f" of {counted(total['patients'], 'patient')}" * (total["patients"] != total["rows"])
        where = f"{counted(len(sites), 'site')}: {_all(map(names.site, sites))}"
        yield f"The analysis included {amount(total['rows'])} rows{patients} from {where}."
        yield "Each site described its own rows, and no other site could check that."
        if total["incomplete"]:
            yield f"It omitted {counted(total['incomplete'], 'row')} with a missing value (complete-case analysis)."
        if total["in_doubt"]:
            yield f"It omitted {counted(total['in_doubt'], 'row')} of tables that looked unfit for this regression."
        if total["withheld"]:
            yield (
                f"The sites withheld {counted(total['withheld'], 'further row')}, to protect single patients. By "
                "default, a site withholds the rows of any outcome, category or pair of categories with fewer than "
                f"{CELL_PATIENTS_MIN} patients there. It withholds all rows if it has fewer than {ROWS_PER_TERM} for "
                "each coefficient."
            )


def _excluded(table: StudyTableJson | None, names: Names) -> Iterator[str]:
    known = [group for group in (table["groups"] if table else ()) if not isinstance(group["left_out"], str)]
    if known and (lacking := int(known[-1]["left_out"])):
        yield f"{_whose(known[-1], names)} excluded {counted(lacking, 'further row')} without a usable outcome."


def _whose(group: GroupJson, names: Names) -> str:
    return "The sites" if group["site"] == ALL_SITES else f"The site {names.site(group['site'])}"


def _outcome(
    schema: DataSchema, group: GroupJson | None, estimates: EstimatesJson | None, names: Names
) -> Iterator[str]:
    target = schema.target
    assert target is not None
    column = None if group is None else group["columns"].get(target.name)
    total = estimates["sites"][-1] if estimates is not None and group in estimates["sites"] else None
    if target.classes:
        first, *others = names.outcomes.values()
        yield f"The outcome was {' or '.join(others)}, against {first}."
        if group is not None and column is not None and "counts" in column:
            counts = [f"{_share(column['counts'][one], group)} had {names.outcome(one)}" for one in target.classes[1:]]
            yield f"Of the rows, {_all(counts)}."
        return
    if schema.time is not None:
        yield f"The outcome was the time ({schema.time.name}) to {names.outcome('')}. All other rows were censored."
    elif schema.loss == "poisson":
        offset = "" if schema.exposure is None else f", with the logarithm of {schema.exposure.name} as an offset"
        yield f"The outcome was the count {target.name}{offset}."
    else:
        yield f"The outcome was the number {target.name}."
    if total is not None and total["events"] is not None:
        yield f"The rows had {counted(total['events'], 'event')}."
    elif schema.loss and group is not None and column is not None and "mean" in column:
        mean, rows = column["mean"], group["rows"]
        if not isinstance(mean, str) and not isinstance(rows, str):
            yield f"The rows had {counted(round(mean * rows), 'event')}."
    if estimates is not None and total is not None:
        yield from _time_at_risk(schema, estimates)


def _time_at_risk(schema: DataSchema, estimates: EstimatesJson) -> Iterator[str]:
    """A Cox model lets each site have its own unit of time, so the sites' averages stand beside that of all."""
    *sites, total = estimates["sites"]
    if (period := schema.time or schema.exposure) and (time := mean_time(total)) is not None:
        yield (
            f"The {'follow-up' if schema.time else 'exposure'} was {amount(total['time_at_risk'])} in total, and "
            f"{amount(time)} for each patient on average, if all sites give {period.name} in the same unit."
        )
        if means := [mean for mean in map(mean_time, sites) if mean is not None]:
            yield f"The sites’ averages ranged from {amount(min(means))} to {amount(max(means))}."


def _variables(schema: DataSchema, *, is_adjusted: bool) -> Iterator[str]:
    numbers = [column.name for column in schema.columns if not column.classes]
    categories = [f"{column.name} (reference {column.classes[0]})" for column in schema.columns if column.classes]
    if numbers:
        how = ", as linear terms and without being categorized" * is_adjusted
        yield f"These variables entered as numbers{how}: {_all(numbers)}."
    if categories:
        yield f"These variables entered as categories: {_all(categories)}."


def _empty_cells(schema: DataSchema, group: GroupJson | None, estimates: EstimatesJson | None) -> Iterator[str]:
    columns = list(schema.columns)
    if group is not None:
        empty = {name: column["empty"] for name, column in group["columns"].items()}
        if some := [column for column in columns if empty.get(column.name)]:
            yield f"Values were missing for {_all(f'{one.name} in {_share(empty[one.name], group)}' for one in some)}."
        else:
            yield "No value of these variables was missing in these rows."
        if estimates is None or not any(site["incomplete"] for site in estimates["sites"]):
            columns = some
    if numbers := [column for column in columns if not column.classes]:
        yield "The prediction model filled a missing number with its variable’s centre, which all sites had in common."
        if flagged := [column.name for column in numbers if column.indicator]:
            yield f"For {_all(flagged)}, it also flagged it by a term of its own (missing-indicator method)."
    if len(numbers) < len(columns):
        yield "A missing category was a level of its own in the prediction model."


def _estimates(schema: DataSchema, estimates: EstimatesJson, names: Names) -> Iterator[str]:
    regression, pooled = estimates["regression"], estimates["fits"][0]
    sites = "an intercept for each site"
    if regression == "cox":
        sites = "a baseline hazard for each site (stratified), and Efron’s method for ties"
    yield f"The {MEASURES[regression]}s come from one {_REGRESSIONS[regression]} with {sites}."
    yield "Each is adjusted for all other terms. The fit used training and test rows alike, and clipped no value."
    yield (
        f"The {'partial ' * (regression == 'cox')}likelihood was maximized by Newton’s method, on the sums of the "
        "sites’ gradients and information matrices. This equals a fit of the pooled rows, but no row left its site."
    )
    state = "converged in" if pooled["converged"] else "had not converged after"
    yield f"The fit {state} {counted(pooled['rounds'], 'round')}."
    by = ", by Student’s t-distribution" * (regression == "linear" and pooled["errors"] == "model")
    patient = f" ({schema.group})" * (pooled["errors"] == "cluster")
    yield f"{_ERRORS[pooled['errors']]}{patient}."
    others = (fit for fit in estimates["fits"][1:] if pooled["rows"] and fit["rows"])
    if differing := [names.site(str(fit["without"])) for fit in others if fit["errors"] != pooled["errors"]]:
        yield f"The fit without {' or '.join(differing)} had another kind of standard errors."
    yield f"The 95 % confidence intervals and two-sided p-values are Wald’s{by}, not corrected for multiple tests."
    if estimates["fits"][1:]:
        yield (
            "As a sensitivity analysis, the regression was fitted again without each site. A finding was said to hold "
            f"if all these intervals and the pooled one lay on the same side of {int(has_ratios(estimates))}. One site "
            "that reports false sums cannot cause that, but two can."
        )
        yield "The safe interval of a term is the shortest one that contains its intervals in all fits without a site."
    if moving := dict.fromkeys(names.site(site) for term in estimates["terms"] for site in term["moves_without"]):
        yield f"Without {' or '.join(moving)}, an estimate moved by more than {MOVE_MIN} standard errors."


def _prediction_model(
    genesis: Genesis,
    schema: DataSchema,
    left_out: LeftOutJson | None,
    newton: NewtonJson | None,
    *,
    has_estimates: bool,
) -> Iterator[str]:
    training, recipe = genesis.training, genesis.resolved_recipe
    kind = regression_of(schema)
    model = _REGRESSIONS[kind] if schema.model == "linear" else "multilayer perceptron"
    intercept = " with one intercept for all sites" * (schema.model == "linear" and kind != "cox")
    yield f"The prediction model was a {model}{intercept}, trained by federated learning without a server."
    yield (
        f"Each site kept about {100 * schema.test_share:.3g} % of its rows for testing, unless it had a test table. "
        "The model learned from the other rows, with outlying numbers clipped."
    )
    if has_estimates:
        yield "It is therefore another fit than the estimates, and has other coefficients."
    rule = "secure aggregation" if recipe.collusion else f"the rule {recipe.exchanges[0].rule}"
    rounds = counted(training.steps, "step" if recipe.consensus is None else "round")
    if newton is None:
        yield f"Gradient descent took {rounds} of the recipe {recipe.name}, with {rule} and the seed {genesis.seed}."
    else:
        yield f"It {convergence(newton)}, in the recipe {recipe.name} with {rule}."
        if genesis.f:
            yield "As a defence against faulty members, each of its coefficients had a weak normal prior."
    yield f"The network had {counted(len(genesis.members), 'member')}, of which it allowed {genesis.f} to be faulty."
    if training.privacy is not None:
        yield f"Training was differentially private, with the budget ε = {training.privacy:g}."
    if genesis.left_out_name is not None:
        yield f"This run left {genesis.left_out_name} out."
    if left_out is not None:
        yield (
            "For internal-external cross-validation, the model was trained again without each site, and that site "
            f"measured its {left_out['measure']}."
        )


def _software(genesis: Genesis, estimates: EstimatesJson | None, version: str | None) -> Iterator[str]:
    if version is None:
        yield f"The run did not record its version of p2pnode. Version {__version__} made this report."
    else:
        yield f"The analysis used p2pnode {version}."
    yield f"The network’s name is {network_name(genesis.network)}."
    if estimates is not None:
        yield f"The estimates have the signatures of {counted(len(estimates['signers']), 'member')}."


def _share(count: float | str, group: GroupJson) -> str:
    rows = group["rows"]
    if isinstance(count, str) or isinstance(rows, str) or not rows:
        return amount(count)
    return f"{amount(count)} ({100 * count / rows:.1f} %)"


def _all(items: Iterable[str]) -> str:
    *others, last = [*items] or [""]
    return f"{', '.join(others)} and {last}" if others else last
