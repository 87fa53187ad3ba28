"""Writes the content of a site's report as HTML that needs no script. Scripts add only charts and the comparison."""

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import median_low

from p2pnode.cli.inspect.markup import Html, gap, html_table, joined, section, tag, with_code
from p2pnode.cli.inspect.site_report import SiteRun, date
from p2pnode.cli.inspect.study import SOURCES
from p2pnode.cli.rendering.names import Names
from p2pnode.config.script_settings import as_text
from p2pnode.export import contribution_words
from p2pnode.monitoring.members.words import describe_removal, findings_of, table_of
from p2pnode.monitoring.run_warnings import RunWarning
from p2pnode.monitoring.situation.page import figure, percent, scores_table, short
from p2pnode.node.final_weights.own_runs import damaged_own, export_command
from p2pnode.node.runtime.spans import in_words
from p2pnode.outputs.account import AccountJson
from p2pnode.outputs.comparison import CalibrationJson
from p2pnode.outputs.export import ContributionsJson
from p2pnode.outputs.result import PrivacyJson, SamplesJson
from p2pnode.outputs.scores import ScoresJson
from p2pnode.outputs.study import GroupJson, QuantityJson, StudyTableJson
from p2pnode.sitedata.evaluation.comparison import format_of
from p2pnode.sitedata.evaluation.measures import number_format
from p2pnode.sitedata.study_table import Gap, lower_of_two_values
from p2pnode.sitedata.wording import counted
from p2pnode.system.network_name import network_name

_DASH = "–"

_KEY_DIGITS = 16

_OWN_NAMES = Names()

_ONLY_HERE = (
    "These scores hold for data like this site's. On other data the joint model is often far better, and only it can "
    "have a certificate."
)


def setting(run: SiteRun) -> str:
    """The line below the title, as text."""
    training, left_out = run.genesis.training, run.genesis.left_out_name
    target = None if training.data is None else training.data.target
    task = run.plain(training.task) if target is None else f"predicting {target.name} from a table"
    which = "" if left_out is None else f". This is the run without {left_out}, and not the main run"
    return f"Task: {task}. Network: {network_name(run.genesis.network)}{which}"


def opening(run: SiteRun, names: Names) -> Html:
    """The result, the scores, the warnings and the site's curves."""
    scores = scores_section(run.result.get("scores"), run.name, [*run.counted], run.genesis.left_out_name, names)
    charts = _charts({"own-loss": "Loss by step", "own-accuracy": "Accuracy by step"})
    curves = section("own", "Learning at this site", charts, id="own-curves", hidden="")
    return joined(_result(run), _choice(run), scores, _warnings(run), curves)


def closing(run: SiteRun) -> Html:
    """The members, the certificate, and what left the site."""
    return joined(_members(run), account_section(run.account), "" if run.early_end else _certificate(run), _leaves(run))


def account_notice(account: AccountJson, unit: str) -> Html:
    """Returns the lines below the title that name the members which are proven, stand out or were removed."""
    proven = (f"{one['name']}: {one['observation']}." for one in account["members"] if "proven" in one["stands_out"])
    lines = (f"{one.text}." for one in findings_of(account, None, finished=True).values())
    return joined(
        *(tag("p", tag("a", line, href="#account"), class_="state late") for line in (*proven, *lines)),
        *(tag("p", describe_removal(one, unit), class_="headline") for one in account["removed"]),
    )


def account_section(account: AccountJson) -> Html:
    """Returns the section with the members' figures. A result of an earlier release may have none."""
    shown = table_of(account)
    parts = [tag("p", note) for note in shown["notes"]]
    if shown["rows"]:
        parts[:0] = html_table("account", shown["head"], shown["rows"]), tag("p", shown["legend"], class_="note")
    return section("account", "How the members’ updates compare", *parts, id="account") if parts else Html()


def study_table(content: StudyTableJson | None, names: Names = _OWN_NAMES) -> Html:
    """The study's first table, of a site or a testnet. The first note says what has not been shared."""
    if content is None:
        return Html()
    groups, (first, *notes) = content["groups"], content["notes"]
    head = [joined(names.site_and_node(one["site"]), " ", tag("small", SOURCES[one["source"]])) for one in groups]
    table = []
    if groups:
        labels, *columns = zip(*_study_rows(groups, names), strict=True)
        shown = [place for place, cells in enumerate(columns) if {*cells} - {"", _DASH} or not place]
        rows = zip(labels, *(columns[place] for place in shown), strict=True)
        table = [html_table("study", ["", *(head[place] for place in shown)], rows)]
        if any(_DASH in cells for cells in columns):
            notes.append("A dash stands for “not shared” or “unknown”. A column with nothing else is omitted.")
    opening = tag("p", first, class_="state late" if groups else "")
    return section("study", "The study’s first table", opening, *table, *(tag("p", one) for one in notes), id="study")


def _study_rows(groups: Sequence[GroupJson], names: Names) -> Iterable[list[str]]:
    def part(label: str, counts: Iterable[float | str]) -> list[str]:
        cells = (_count(count, group["rows"]) for count, group in zip(counts, groups, strict=True))
        return [tag("span", label, class_="part"), *cells]

    yield ["rows", *(_count(group["rows"]) for group in groups)]
    yield ["rows left out for lack of a target", *(_count(group["left_out"]) for group in groups)]
    *_, target = groups[0]["columns"]
    for name in groups[0]["columns"]:
        columns, role = [group["columns"][name] for group in groups], " (the target)" * (name == target)
        numbers = [column for column in columns if "mean" in column]
        if counts := [column["counts"] for column in columns if "counts" in column]:
            yield [name + role, *[""] * len(groups)]
            yield from (part(one, (each[one] for each in counts)) for one in counts[0])
        elif (low := lower_of_two_values(numbers)) is not None:
            is_event = name == target and names.target is not None and names.target.events
            label = names.outcome(name) if is_event else f"{name} = {low + 1}"
            yield [label + role, *(_higher(one, low, group) for one, group in zip(numbers, groups, strict=True))]
        else:
            yield [f"{name}{role}, mean (SD)", *_means_and_deviations(numbers, groups)]
        if name != target:
            yield part("empty cells", (column["empty"] for column in columns))


def _higher(column: QuantityJson, low: int, group: GroupJson) -> str:
    """Returns the rows that have the higher of a column's two values. If their number is unknown, it is a share."""
    mean, rows, empty = column["mean"], group["rows"], column["empty"]
    if isinstance(mean, str):
        return _missing(mean)
    if isinstance(rows, str) or isinstance(empty, str):
        return percent(mean - low, 1)
    return _count(round((mean - low) * (rows - empty)), rows)


def _missing(why: str) -> str:
    """The two usual reasons get a dash, so that they do not bury the figures."""
    return _DASH if why in (Gap.NOT_SHARED, Gap.UNKNOWN) else gap(why)


def _count(count: float | str, rows: float | str = 0) -> str:
    """A count with its share of the rows, if they are known. A text in its place says why there is no count."""
    if isinstance(count, str):
        return _missing(count)
    return f"{count:,}" if isinstance(rows, str) or not (rows and count) else f"{count:,} ({percent(count / rows, 1)})"


def _means_and_deviations(columns: Sequence[QuantityJson], groups: Sequence[GroupJson]) -> list[str]:
    """The cells of one row. They have the same decimals, which give the row's median deviation three digits."""
    deviations = [
        column["sample_sd" if group["source"] in ("exact", "fitted") else "population_sd"]
        for column, group in zip(columns, groups, strict=True)
    ]
    usual = median_low([one for one in deviations if not isinstance(one, str) and one > 0] or [1])
    return [_mean_and_deviation(column["mean"], one, usual) for column, one in zip(columns, deviations, strict=True)]


def _mean_and_deviation(mean: float | str, deviation: float | str, usual: float) -> str:
    """A deviation far below the usual one keeps two digits. Extreme numbers get an exponent."""
    if isinstance(mean, str):
        return _missing(mean)
    if isinstance(deviation, str):
        return f"{mean:.6g} (–)"
    if min(deviation, usual) < 1e-4 or deviation >= 1e9 or abs(mean) >= 1e12:
        return f"{mean:.6g} ({deviation:.3g})"
    decimals = max(0, 2 - math.floor(math.log10(usual)), 1 - math.floor(math.log10(deviation)))
    return f"{mean:z,.{decimals}f} ({deviation:,.{decimals}f})"


def _result(run: SiteRun) -> Html:
    result, genesis, recipe = run.result, run.genesis, run.genesis.resolved_recipe
    samples, privacy, calibration = result.get("samples"), result.get("privacy"), result.get("calibration")
    named = result.get("metrics") or {}
    metrics = {"accuracy": result.get("accuracy"), "loss": result.get("loss")} | named
    if named and "accuracy" not in named:  # it only repeats the first metric, such as a C-index
        del metrics["accuracy"]
    local_steps = f" of {recipe.local_steps} local steps" if recipe.local_steps > 1 else ""
    rule = "secure aggregation of bounded updates" if recipe.collusion else recipe.exchanges[0].rule
    scored = run.early_end.scored_step if run.early_end else run.kept
    when = "" if scored is None else f" after {run.unit} {scored}"
    facts = {
        **{f"{metric} here{when}": figure(metric, value) for metric, value in metrics.items() if value is not None},
        "samples here": samples and _samples(samples),
        "calibration here": calibration and _calibration(calibration),
        "members": f"{len(genesis.members)}, of which {genesis.f} may be faulty",
        "training": counted(genesis.training.steps, run.unit) + local_steps,
        "settings": as_text(genesis.training.setting or {}),
        "recipe and rule": f"{recipe.name}, {rule}",
        "began": date(result.get("first_step_at")),
        "last step" if run.early_end else "ended": date(result.get("last_step_at")),
        "privacy spent": privacy and _spent(privacy),
    }
    pairs = (tag("div", tag("dt", term), tag("dd", text)) for term, text in facts.items() if text)
    words, state = outcome(run)
    lacking = contribution_words.rarely_counted(run.contributions) if run.contributions else []
    if genesis.left_out is not None:
        purpose = "It voted and scored, and had no effect on this model. The network’s model is that of the main run"
        lacking.insert(0, f"This run leaves {genesis.left_out.member} out, as the members agreed. {purpose}")
    compared = comparison.get("summary") if isinstance(comparison := result.get("comparison"), dict) else None
    return section(
        "summary",
        "Result",
        tag("p", with_code(words), id="outcome", class_=f"state {state}"),
        tag("dl", *pairs, id="facts"),
        *(tag("p", with_code(_sentence(text))) for text in (compared, *_absences(run)) if text),
        *(tag("p", _sentence(text), class_="state late") for text in lacking),
    )


def _samples(samples: SamplesJson) -> str:
    """A script does not show the node its test data."""
    return f"{samples['trains_on']} to train" + f", {samples['tests_on']} to test" * bool(samples["tests_on"])


def _choice(run: SiteRun) -> Html:
    if not (choice := run.result.get("choice")):
        return Html()
    lost = damaged_own(run.home).get(choice["take"])
    export = run.plain(lost) if lost else f"`{export_command(run.home, choice, 'HOME')}` writes it"
    uncovered = " The privacy budget covers neither this site's own models nor their scores."
    note = _ONLY_HERE + uncovered * bool(run.result.get("privacy"))
    form, rows = format_of(choice["measure"]), []
    for one in choice["models"]:
        kind, is_taken = one["model"], one["model"] == choice["take"]
        score = _DASH if one["score"] is None else format(one["score"], form)
        interval = " to ".join(format(end, form) for end in one["interval"] or ()) or _DASH
        label = tag("strong", f"{kind} (take this)") if is_taken else kind
        rows.append([label, score, interval, _DASH if one["steps"] is None else f"{one['steps']:,}"])
    return section(
        "choice",
        "Which model should this site take?",
        tag("p", choice["summary"], class_="state"),
        html_table("choice", ["model", choice["measure"], "95 % interval", "steps at home"], rows),
        tag("p", with_code(f"{export}. {note}"), class_="note"),
    )


def _calibration(calibration: CalibrationJson) -> str:
    mean, form = calibration["overall"], number_format(calibration["of"])
    return f"{calibration['of']}: {mean['predicted']:{form}} predicted, {mean['observed']:{form}} observed"


def outcome(run: SiteRun) -> tuple[str, str]:
    """The words that say how the run has ended, and the state whose colour they have."""
    steps, seen = run.genesis.training.steps, run.result.get("seen")
    if failure := run.result.get("failure"):
        return f"The run failed: {_sentence(run.plain(failure))}", "banned"
    if (end := run.early_end) is not None:
        place = f"{run.unit} {end.step} of {steps}"
        if end.state == "removed":
            return f"The members have removed this site after {place}. It has the model of that time.", "late"
        how = {"died": "has died", "failed": "has ended with an error"}.get(end.state, "has stopped")
        return f"The node {how} before the end of the run. This is its last known state: {place}, {end.at}.", "late"
    if run.kept is not None and run.unit == "step":
        words = f"The run finished, and this site went back to its model of step {run.kept} of {steps}."
    elif run.certificate is None:
        words = f"The run finished with the model of step {seen[-1][1] if seen else steps}."
    elif isinstance(run.certificate, str):
        return "The run finished, but this site’s model is not certified.", "banned"
    elif run.kept is None:
        words = f"The run finished with the certified model of {run.unit} {steps}."
    else:
        words = f"The run finished with the certified model of round {run.kept}, the best of {counted(steps, 'round')}."
    if run.warnings:
        return f"{words} See {counted(len(run.warnings), 'warning')} below.", "late"
    return words, "good"


def _absences(run: SiteRun) -> Iterable[str]:
    if skipped := run.result.get("skipped"):
        which = f": {in_words(missed, run.unit)}" if (missed := run.result.get("missed")) else ""
        yield f"This site missed {counted(skipped, run.unit)}{which}"
    if (seen := run.result.get("seen")) and run.kept and run.kept < seen[0][0]:
        yield f"The model is from before round {seen[0][0]}, the first that this site saw"


def scores_section(
    scores: ScoresJson | None, me: str, members: Sequence[str], left_out: str | None, names: Names
) -> Html:
    """Returns the latest scores of the common model as the site `me` has them, and the places for their charts."""
    if (shown := scores_table(scores, me, members, left_out, names.site)) is None:
        return Html()
    return section(
        "scores",
        "Scores of the common model",
        tag("p", shown["opening"]),
        html_table("scores", shown["head"], shown["rows"], class_="summed" if shown["is_summed"] else ""),
        tag("p", shown["note"], class_="note"),
        _charts({"scores-loss": "Loss at each site, by round", "scores-metric": "First metric at each site, by round"}),
        id="scores",
    )


def _warnings(run: SiteRun) -> Html:
    def item(one: RunWarning) -> Html:
        when = [f"from {run.unit} {one.step}"] * bool(one.step) + [f"{one.times} times"] * (one.times > 1)
        text = "." if one.finding.message == one.event else _sentence(f": {run.plain(one.finding.message)}")
        words = tag("strong", one.event), f" ({', '.join(when)})" * bool(when), with_code(text)
        return tag("li", *words, " ", tag("code", one.finding.code))

    note = "" if run.warnings else "None."
    if not run.all_warnings:
        note = "The node’s log does not cover the whole run, so there may have been more."
    return section("warnings", "Warnings", tag("ul", *map(item, run.warnings), id="warnings"), tag("p", note))


def _members(run: SiteRun) -> Html:
    unit, seen, record = run.unit, run.result.get("seen"), run.contributions
    signers = None if isinstance(run.certificate, str | None) else run.certificate.signers
    total = sum(last - first + 1 for first, last in seen or ())
    of = f" of {total}" if seen and unit == "round" else ""  # a step may have several exchanges
    pulls = {one["name"]: one["pull"] for one in run.account["members"]}
    keys = {one["name"]: f"removed after {unit} {one['step']}" for one in run.account["removed"]}
    keys |= {one.name: tag("code", one.public_key[:_KEY_DIGITS]) for one in run.genesis.members}
    rows = [
        [
            name + " (this site)" * (name == run.name) + " (left out)" * (name == run.genesis.left_out_name),
            keys.get(name, "it has left"),
            f"{count}{of}",
            *([_share_of_model(name, record)] if record else []),
            percent(pulls.get(name), 0),
            *(["yes" if name in signers else "no"] if signers else []),
        ]
        for name, count in run.counted.items()
    ]
    head = ["member", "key begins with", f"{unit}s counted", *([f"share of the model’s {unit}s"] if record else [])]
    head += ["pull", *(["in the certificate"] if signers else [])]
    note = f"The counts cover only the {unit}s that this site saw" + (f": {in_words(seen, unit)}." if seen else ".")
    if run.result.get("skipped") or (seen and seen[0][0] > 1):
        note += f" It does not know who counted in the other {unit}s; the reports of its peers say that."
    if record and record["masked"]:
        note += " The masks hide the pulls: a member counted if its update was in the sum."
    else:
        note += " The pull is how far a member has moved the model; 100 % is an equal part."
    if record:
        note += f" {contribution_words.for_the_report(record)}"
    if signers:
        note += " A certificate needs only a quorum, so a missing signature is no objection."
    table = html_table("members", head, rows, id="members")
    return section("members", "Members, and how much each counted", tag("p", note, id="members-note"), table)


def _share_of_model(name: str, record: ContributionsJson) -> str:
    return percent(record["members"][name]["share"], 0) if name in record["members"] else _DASH


def _certificate(run: SiteRun) -> Html:
    if (found := run.certificate) is None:
        parts = [tag("p", "This network signs no final model, and its members’ models may differ slightly.")]
    elif isinstance(found, str):
        parts = [tag("p", f"The model is not certified: {_sentence(run.plain(found))}", class_="state banned")]
    else:
        signed = f"{', '.join(found.signers)} signed the model. The signatures were checked for this report."
        own = f"Not signed, as each site has its own: {', '.join(found.uncovered)}."
        check = (
            "The signatures prove who agreed on the model, not that it is good. Anyone with the genesis can check an "
            "exported copy by "
        )
        parts = [
            tag("p", signed, class_="state good"),
            tag("p", "Its digest, which is the same at every site: ", tag("code", found.digest)),
            *([tag("p", own)] if found.uncovered else []),
            tag("p", check, tag("code", "p2pnode verify-model"), ".", class_="note"),
        ]
    return section("certificate", "Certificate", tag("div", *parts, id="certificate"))


def _leaves(run: SiteRun) -> Html:
    note = "No sample and no code was sent. The other members received the following, unless a row names someone else."
    if sent := run.result.get("bytes_sent"):
        note += f" In all, the node sent {short(sent / 1e6)} MB."
    rows = [[one.topic, with_code(one.text)] for one in run.leaves]
    table = html_table("leaves", ["what", "in detail"], rows, cells="words", id="leaves")
    return section("leaves", "What left this site", tag("p", note), table)


def _charts(labels: Mapping[str, str]) -> Html:
    """Places for charts, by id. They take no room until a script shows them."""
    charts = (tag("div", id=name, class_="chart", role="img", aria_label=label) for name, label in labels.items())
    return tag("div", *charts, class_="pair", hidden="")


def _sentence(text: str) -> str:
    return text if text.endswith((".", "?", "!")) else f"{text}."


def _spent(privacy: PrivacyJson) -> str:
    caveat = "; with shared noise, which rests on the other members and has no outside audit"
    return f"ε = {short(privacy['epsilon'])}, δ = {privacy['delta']}" + caveat * ("rests_on_shared_noise" in privacy)
