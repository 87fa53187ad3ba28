"""Searches for a member whose statements move a safe interval, earn advice, or put a mark on the defended model.

Each result is compared with a separate study of the honest sites alone.
"""

import json
import re
from collections import Counter
from functools import cache
from types import SimpleNamespace

import numpy as np
import pytest

from benchmarks.estimates.in_process import site_study, statements_of
from benchmarks.estimates.tables import KINDS, outcome_of, table_of
from p2pnode.node.rounds.newton.run import NewtonRun
from p2pnode.outputs.estimates import side_of
from p2pnode.sitedata.fit_record import GAPS, StudyFit, StudyRecord
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.sitedata.tables.regression.estimates import EstimatesTable
from p2pnode.sitedata.tables.regression.study import Study
from p2pnode.sitedata.tables.regression.undetermined import uncompared

NAMES, LIAR = ("first", "second", "liar"), 2

FLAWS = "none", "no contrast", "only the liar compares", "collinear", "separation", "codes", "withheld", "empty cells"

CHANGES_THE_ANALYSIS = re.compile("ignore|merge|add a site|under `missing`")


@cache
def sites_of(kind, flaw):
    """Returns a schema and three sites. `severity` confounds `drug`, unless the flaw of the table changes these."""
    random, sites = np.random.default_rng(0), np.arange(180) // 60
    severity, weight = random.normal(size=(2, 180))
    drug = 1 * (severity + random.normal(size=180) > 0)
    outcome = outcome_of(kind, 0.7 * severity - 50 * (flaw == "separation") * drug, random)
    if flaw == "no contrast":
        drug = sites % 2
    elif flaw == "only the liar compares":
        drug *= sites == LIAR
    elif flaw == "collinear":
        weight = severity + drug
    elif flaw == "codes":
        severity[::60] = weight[::60] = 1e14
    elif flaw == "withheld":  # The first site withholds all its rows, and the second one has no contrast.
        sites, drug = np.repeat([0, 1, 2], [8, 7, 165]), drug * (np.arange(180) < 8)
    elif flaw == "empty cells":
        weight[:60:4] = np.nan
    patients = np.arange(180.0) if kind == "cox" else None
    table = table_of("", kind, sites, {"severity": severity, "weight": weight, "drug": drug}, outcome, patients)
    return table.schema, [site_study(one, 3) for one in table.of_sites()]


def record_of(kind, flaw, members, lie=None):
    """Runs the study of the first so many sites, for about as many rounds as it needs without a lie."""
    schema, sites = sites_of(kind, flaw)
    study = Study(schema, members)
    for step in range(24 if flaw in ("separation", "codes") else 9):
        if not study.is_done:
            with np.errstate(all="ignore"):
                parts = statements_of(study, sites[:members])
                if lie is not None:
                    lie(study, step, parts)
            study.receive(parts)
    return study.record(NAMES[:members])


@cache
def honest_record(kind, flaw):
    return record_of(kind, flaw, LIAR)


def pull(random, fit, sums, honest):
    """Claims evidence for a point of its choice."""
    weight, aim = 10 ** random.uniform(0, 8), random.normal(0, 2, len(sums["gradient"]))
    now, before = aim - fit.search.trial, aim - fit.search.anchor
    sums["gradient"] += weight * now
    sums["information"] += algebra.triangle(weight * np.eye(len(aim)))
    sums["change"] += weight * (before @ before - now @ now) / 2


def tie_terms(random, fit, sums, honest):
    direction = 1.0 * (random.random(len(sums["gradient"])) < 0.7)
    sums["information"] += algebra.triangle(1e15 * np.outer(direction, direction))


def cancel_term(random, fit, sums, honest):
    """Takes all that the honest sites know about one term out of the sums."""
    kept = np.arange(len(sums["gradient"])) != random.integers(len(sums["gradient"]))
    for name, mask in ("gradient", kept), ("information", algebra.triangle(np.outer(kept, kept))):
        sums[name] = np.where(mask, sums[name], -sum(one[name] for one in honest))


def overdisperse(random, fit, sums, honest):
    sums["spread"][0] = random.choice([-1e9, 1e9])


def stall(random, fit, sums, honest):
    sums["information"] *= -1e3


def withdraw(random, fit, sums, honest):
    sums["change"] = np.nan


def push_out(random, fit, sums, honest):
    """Stands for a liar that leads the fit to a point at which the sums of an honest site overflow."""
    honest[random.integers(len(honest))]["change"] = np.inf


LIES = pull, tie_terms, cancel_term, overdisperse, stall, withdraw, push_out


def liar(seed):
    """Returns a member that lies in all its fits or in some, and may describe false rows or send any bytes."""

    def lie(study, step, parts):
        random = np.random.default_rng(seed)  # The same lie in each round lets the fits converge.
        *honest, own = (parts[member].view(study.statements.dtype).reshape(()) for member in range(LIAR + 1))
        lies = [LIES[seed % len(LIES)], *random.choice(LIES, int(random.random() < 0.3))]
        is_false = random.random(len(NAMES) + 1) < random.choice([0.5, 1, 1])
        for index, fit in study.questions(LIAR).items():
            for one in lies if is_false[index] else ():
                others = [statement["fits"][index, ...] for statement in honest]
                one(np.random.default_rng(seed), fit, own["fits"][index, ...], others)
        site, figure = own["site"], random.integers(14)
        if figure == 0:
            site["withheld"] = 4e9
        elif figure == 1:
            site["patients"] //= 2
        elif figure == 2:
            site["deviation"] *= 1e9
        elif figure == 3:
            site["usual"] *= 1e-9
        elif figure == 4:
            site["rows"], site["counts"] = site["rows"] * 10**6, site["counts"] * 10**6
        elif figure in (5, 6):  # All its cells of `drug` are empty, so no fit has a contrast for that term.
            site["empty"][2], site["counts"][:2] = site["rows"], 0
        elif figure == 7:
            noise = np.random.default_rng([seed, step])
            parts[LIAR][noise.integers(len(parts[LIAR]), size=8)] = noise.integers(256, size=8)

    return lie


def check(schema, record, honest):
    """Asserts the rules for a study with a liar, given that of the honest sites. Yields the cases that it has met."""
    table, truth = EstimatesTable(schema, record), {}
    terms, notes = table.terms(), table.notes(f=1)
    json.dumps(terms, allow_nan=False)
    for one in EstimatesTable(schema, honest).terms():
        truth[one["term"], one["of"]] = one
    shown = {(term["term"], term["of"]): term for term in terms}
    assert all(key in shown for key, one in truth.items() if one["gap"] is None), "a term is hidden"
    for key in shown.keys() & truth.keys():
        yield from check_term(shown[key], truth[key], notes)
    for note in filter(CHANGES_THE_ANALYSIS.search, notes):
        yield check_advice(note, honest.fits[0], truth.values())
    blamed = [note.partition(", which sent no valid")[0] for note in notes if "which sent no valid" in note]
    assert not any(name in note for note in blamed for name in honest.fits[0].sites)
    marks, justified = set(uncompared(record)), set(uncompared(honest, trusts_pooled=True))
    assert marks <= justified
    yield from ["mark"] * bool(marks) + ["refused mark"] * bool(set(uncompared(record, trusts_pooled=True)) - justified)


def check_term(term, honest, notes):
    def is_named(words):
        return any(words in note and re.search(r"without (\w+ or )*liar", note) for note in notes)

    assert not term["holds"] or side_of(term) == side_of(honest)
    if safe := term["safe_interval"]:
        assert honest["interval"] is not None
        assert safe[0] - 1e-9 <= honest["interval"][0] <= honest["interval"][1] <= safe[1] + 1e-9
        yield "safe interval"
    elif term["estimate"] is not None:
        assert any("no safe interval" in note for note in notes)
        yield "no safe interval"
    if term["estimate"] is not None and honest["estimate"] is not None:
        if abs(term["estimate"] - honest["estimate"]) > 4.001 * honest["standard_error"]:
            assert "liar" in term["moves_without"]
            assert is_named("moves an estimate")
            yield "move"
    elif term["estimate"] is not None:
        assert is_named("no safe interval")
        yield "false estimate"
    elif honest["estimate"] is not None and term["gap"] != "no fit":
        assert is_named("there is no estimate for")
        yield "false gap"


def check_advice(note, fit, terms):
    """The honest fit must have the flaw that the note would mend, or one that the same remedy mends."""
    if "lie so far" in note:
        assert set(re.findall(r"'(\w+)'", note)) <= set(fit.outlying)
        return "advice on outliers"
    if "have not converged" in note:
        assert fit.estimates == fit.outlying == []
        return "advice on convergence"
    (cause,) = (at for at, words in enumerate(["can compare it", "follows from", "separates"], 1) if words in note)
    gaps = {}
    for term in terms:
        gaps.setdefault(term["term"], []).append(term["gap"])
    for name in re.findall("'(.*?)'", note.partition(" in the term")[2]):
        assert set(gaps.get(name, ())) & set(GAPS[1 : cause + 1])
    return "advice on a gap"


def search(seeds):
    met = Counter()
    for seed in seeds:
        # Each lie meets a table without a flaw, and then one with a flaw.
        kind, flaw = KINDS[seed % len(KINDS)], FLAWS[seed % len(FLAWS) * (seed // len(LIES) % 2)]
        record = record_of(kind, flaw, len(NAMES), liar(seed))
        try:
            met.update(set(check(sites_of(kind, flaw)[0], record, honest_record(kind, flaw))))
        except AssertionError as error:
            error.add_note(f"seed {seed}: {kind}, {flaw}")
            raise
    return met


@pytest.mark.parametrize("seeds", [range(14), pytest.param(range(14, 140), marks=pytest.mark.nightly)], ids=str)
def test_no_statement_of_one_member_moves_a_safe_interval_or_earns_advice(seeds):
    met = search(seeds)
    assert {"safe interval", "move", "false estimate", "false gap", "advice on a gap", "refused mark"} <= met.keys()


def with_empty_drug(site):
    columns = [*site.cohort.columns]
    columns[2] = columns[2].model_copy(update={"empty": site.cohort.rows, "counts": [0, 0]})
    return site.model_copy(update={"cohort": site.cohort.model_copy(update={"columns": columns})})


def any_fit(random, without):
    """Returns any result that a fit with the liar could have. All such fits often agree, as the liar would wish."""
    if random.random() < 0.25:
        return StudyFit(without=without, rounds=9, outlying=["weight"] * random.integers(2))
    sites = [name for name in NAMES if name != without and random.random() < 0.9]
    gaps = [GAPS[at] for at in random.choice(4, 4, p=[0.55, 0.15, 0.15, 0.15])]
    return StudyFit(
        without=without,
        rounds=9,
        sites=sites,
        rows=int(10 ** random.uniform(0, 9)) * bool(sites),
        freedom=1,
        errors=str(random.choice(["model", "sandwich", "cluster"])),
        estimates=(random.normal(size=4) * 10 ** random.uniform(-1, 4)).tolist(),
        variances=random.choice([0, 1e-6, 1, 1e300], 4).tolist(),
        gaps=gaps,
    )


@pytest.mark.parametrize("flaw", FLAWS[:-1])
def test_rules_hold_whatever_the_fits_with_the_liar_show(flaw):
    """This liar needs no sums: it writes these fits itself, and chooses which sites the pooled fit describes."""
    schema, honest = sites_of("logistic", flaw)[0], honest_record("logistic", flaw)
    own = honest.fits[0].model_copy(update={"without": "liar"})
    for seed in range(20):
        fits = [any_fit(np.random.default_rng([seed, at * (seed % 2)]), name) for at, name in enumerate([None, *NAMES])]
        sites = {name: site for name, site in honest.sites.items() if name in fits[0].sites}
        if flaw == "none" and seed % 2:  # Its cells of `drug` are empty, so no fit has a contrast for that term.
            sites["liar"] = with_empty_drug(honest.sites["first"])
            fits = [fit.model_copy(update={"gaps": [*fit.gaps[:3], "no contrast"]}) for fit in fits]
        list(check(schema, StudyRecord(fits=[*fits[:-1], own], sites=sites), honest))


@pytest.mark.parametrize(
    ("flaw", "words", "marks"),
    [
        ("no contrast", "Remedy: ignore the column", [2]),
        ("collinear", "Remedy: ignore one of these columns", [0, 1, 2]),
        ("separation", "Remedy: merge categories", []),
        ("codes", "Remedy: check the units", []),
        ("only the liar compares", "'drug = b, against a', because there is no estimate without liar", []),
    ],
)
def test_honest_sites_keep_their_advice_and_their_marks(flaw, words, marks):
    schema, record = sites_of("logistic", flaw)[0], record_of("logistic", flaw, len(NAMES))
    assert words in EstimatesTable(schema, record).notes(f=1)[0]
    assert [index for index in uncompared(record) if index < 3] == marks  # The term 3 is for empty cells of `drug`.


def test_only_member_of_a_network_gets_the_advice_of_its_own_fit():
    (note,) = EstimatesTable(sites_of("logistic", "collinear")[0], record_of("logistic", "collinear", 1)).notes(f=0)
    assert "Remedy: ignore one of these columns" in note


@pytest.mark.parametrize(("f", "marks"), [(0, [0]), (1, [])])
def test_marks_of_the_pooled_fit_alone_count_only_without_liars(f, marks):
    schema, honest = sites_of("logistic", "none")[0], honest_record("logistic", "none").fits[0]
    pooled = honest.model_copy(update={"gaps": ["collinear", None, None, None], "withheld": 1})
    record = StudyRecord(fits=[pooled, *(honest.model_copy(update={"without": name}) for name in NAMES)], sites={})
    run = SimpleNamespace(
        genesis=SimpleNamespace(f=f, members=[], first_network=bytes(32)),
        study=SimpleNamespace(record=lambda _: record),
        fit=SimpleNamespace(
            has_converged=True, steps=1, robust=False, undetermined=lambda each: np.zeros(each.shape[1], bool)
        ),
        _task=SimpleNamespace(schema=schema, scaler=Scaler((0.0, 0.0), (1.0, 1.0))),
        converged_after=[1],
    )
    signed = NewtonRun._record(run)
    assert signed.model.undetermined == marks
    assert "withheld" not in signed.study.model_dump()["fits"][0], "it would change the digest of earlier records"
