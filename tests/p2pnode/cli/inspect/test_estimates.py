"""The study's estimates in the terminal, as CSV and in the report. Their values are made up."""

import io
import json
import math
import random
import re
from html import unescape

import pandas as pd
import pytest
from rich.console import Console

from p2pnode.cli.inspect import estimates_page, methods
from p2pnode.cli.rendering.estimates import estimate_tables, figures, safe_figures, verdict
from p2pnode.cli.rendering.names import Names
from p2pnode.config.data_schema import DataSchema
from p2pnode.outputs.estimates import EstimatesJson
from tests.outputs import mismatches
from tests.p2pnode.cli.inspect.test_study import network

pytestmark = pytest.mark.long


SITES = ["node0", "node1", "node2"]
FORMULAS = ["=1+1", "-ve", "@x", 'a,"b"', "a;=b"]


def estimate(value, error=0.1):
    """Returns the estimate with this value, or without one for the reason that a text gives."""
    if isinstance(value, str):
        keys = "estimate", "standard_error", "interval", "ratio", "ratio_interval", "p_value"
        return dict.fromkeys(keys) | {"gap": value}
    ends = [value - 1.96 * error, value + 1.96 * error]
    ratio, *ratios = (math.exp(min(one, 700)) for one in (value, *ends))
    p = math.erfc(abs(value) / error / 2**0.5)
    found = {"estimate": value, "standard_error": error, "interval": ends, "ratio": ratio, "ratio_interval": ratios}
    return found | {"p_value": p, "gap": None}


def term(column, value, error=0.1, without=None, of="yes", words=", per unit", moves=()):
    fits = [estimate(one, error) for one in (value, *(without or [value] * 3))]
    sides = {end > 0 for one in fits for end in one["interval"] or (-1, 1)}
    named = {"term": column + words, "column": column, "of": of, "holds": len(sides) == 1}
    others = dict(zip(SITES, fits[1:], strict=True))
    for key in "interval", "ratio_interval":
        ends = [end for one in others.values() for end in one[key] or [None]]
        named[f"safe_{key}"] = None if None in ends else [min(ends), max(ends)]
    return fits[0] | named | {"without": others, "moves_without": list(moves)}


def study(terms, regression="logistic", columns=None, **total):
    fit = {"converged": True, "rounds": 6, "sites": SITES, "rows": 300, "errors": "model"}
    rows = {"source": "fitted", "rows": 100, "left_out": 0, "columns": columns or {}, "withheld": 0, "patients": 100}
    rows |= {"incomplete": 0, "in_doubt": 0, "events": 40, "time_at_risk": None}
    whole = {"site": "all sites", "rows": 300, "patients": 300, "events": 120} | total
    return {
        "network": "ab",
        "signers": SITES,
        "regression": regression,
        "terms": terms,
        "fits": [fit | {"without": site} for site in (None, *SITES)],
        "sites": [*(rows | {"site": site} for site in SITES), rows | whole],
        "notes": ["This is a note."],
    }


def quantity(mean, deviation, empty=0):
    return {"mean": mean, "sample_sd": deviation, "population_sd": deviation, "empty": empty}


def schema_of(*columns, **more):
    target = {"name": "ill", "categories": ["no", "yes"]}
    return DataSchema.model_validate({"target": target, "columns": [{"name": name} for name in columns]} | more)


def text_of(html):
    return unescape(" ".join(re.sub("<[^>]*>", " ", html).split()))


def drawn(html):
    """Returns the value at which each square stands, as a reader takes it from the ticks of a logarithmic axis."""
    (first, low), *_, (last, high) = re.findall(r'<text x="([\d.]+)" y="16">([^<]*)', html)
    slope = math.log(float(high) / float(low)) / (float(last) - float(first))
    return [float(low) * math.exp(slope * (float(x) + 4 - float(first))) for x in re.findall(r"M([\d.]+) \d+h8", html)]


MOVED = term("x", 1, without=[1, 0, 1], moves=["node1"])
STUDY = study([*(term(name, 0.5) for name in FORMULAS), term("drug", "no contrast"), MOVED])


@pytest.fixture(scope="module")
def network_of_tables(tmp_path_factory):
    return network(tmp_path_factory.mktemp("estimates"))


@pytest.fixture
def home(network_of_tables, monkeypatch):
    monkeypatch.setattr("p2pnode.export.estimates.read_estimates", lambda _: STUDY)
    return network_of_tables[1][0].path


def test_command_prints_each_term_the_rows_and_the_notes(home, call):
    code, out, err = call("estimates", home)
    expected = [
        "Adjusted odds ratios of ill = yes",
        "=1+1, per unit 1.65 0.100 1.36 to 2.01 <0.001 1.36 to 2.01 yes",
        "drug, per unit – – no contrast – – –",
        "2.23 to 3.31 <0.001 0.82 to 3.31 no",
        "fails without node1; moves without node1",
        "all sites 300 120",
    ]
    assert [words for words in expected if words not in " ".join(out.split())] == []
    assert (code, err) == (0, "note This is a note.\n")
    assert (json.loads(call("estimates", home, "--json")[1]), mismatches(STUDY, EstimatesJson)) == (STUDY, [])


def test_narrow_terminal_gets_the_safe_intervals_in_a_second_table_and_no_broken_name():
    found, console = study([term("a column with a long name", 0.5)]), Console(width=80, file=io.StringIO())
    console.print(estimate_tables(found, Names(), console.width))
    lines = [line.split("per unit")[1].split() for line in console.file.getvalue().splitlines() if "name, per" in line]
    assert lines == [["1.65", "0.100", "1.36", "to", "2.01", "<0.001"], ["1.36", "to", "2.01", "yes"]]


def test_csv_has_unrounded_figures_and_no_formula_in_any_cell(home, call, tmp_path):
    printed = call("estimates", home, "--csv")[1]
    for _ in range(2):
        assert call("estimates", home, "--csv", tmp_path / "t.csv")[:2] == (0, "")
    table = pd.read_csv(tmp_path / "t.csv")
    pd.testing.assert_frame_equal(table, pd.read_csv(io.StringIO(printed)))
    assert not re.search(r'(^|[,;])"?(=|@|-ve)', printed, re.MULTILINE)
    assert list(table.column.str.replace("'", "")[:5]) == FORMULAS
    assert table.ratio_lower[0] == pytest.approx(STUDY["terms"][0]["ratio_interval"][0], rel=1e-14)
    assert list(table.holds) == [True] * 5 + [False] * 2
    assert (table.ratio.isna().sum(), table.gap[5], table.fails_without[6]) == (1, "no contrast", "node1")
    assert list(table.columns[13:15]) == ["fails_without", "appears_without"], "new columns come last"
    safe = table.loc[6, ["safe_lower", "safe_upper", "safe_ratio_lower", "safe_ratio_upper"]]
    assert list(safe) == pytest.approx([-0.196, 1.196, math.exp(-0.196), math.exp(1.196)])
    assert (table.safe_lower.isna().sum(), table.moves_without[6]) == (1, "node1")


def test_options_that_do_not_fit_are_refused_and_no_table_is_overwritten(home, call):
    before = (home / "rows.csv").read_bytes()
    for options in (["--csv", "--json"], ["t.csv"], ["--csv", home / "rows.csv"], ["--run", 9]):
        code, _, err = call("estimates", home, *options)
        assert (code, "Remedy" in err) == (2, True)
    assert (home / "rows.csv").read_bytes() == before


@pytest.mark.parametrize(
    ("pooled", "without", "expected"),
    [
        (1, [1, 1, 1], ("yes", "")),
        (0, [0, 0, 0], ("–", "")),
        (1, [0, "separation", 1], ("no", "fails without node0 or node1")),
        (1, [0, 0, 0], ("no", "fails without any one site")),
        (1, [-1, 0, 1], ("no", "fails without node1; reverses without node0")),
        (0, [0, 0, 1], ("–", "appears without node2")),
        ("no fit", ["no fit", -1, "no fit"], ("–", "appears without node1")),
    ],
)
def test_verdict_names_the_sites_on_which_a_finding_depends(pooled, without, expected):
    assert verdict(term("x", pooled, without=without), Names()) == expected


def test_printed_figures_are_right_to_a_tenth_of_the_interval_in_any_unit():
    rng = random.Random(0)
    for _ in range(2000):
        as_ratio = rng.random() < 0.5
        error = 10 ** rng.uniform(-10, 0 if as_ratio else 10)
        one = estimate(error * rng.gauss(0, 5), error)
        value, interval = figures(one, as_ratio=as_ratio)
        exact = [one["ratio"], *one["ratio_interval"]] if as_ratio else [one["estimate"], *one["interval"]]
        assert [*map(float, (value, *interval.split(" to ")))] == pytest.approx(
            exact, rel=0, abs=(exact[2] - exact[1]) / 10
        )


def test_plot_draws_each_number_at_the_ratio_beside_it_for_a_step_of_its_own_size():
    columns = {"income": quantity(4e4, 2e4), "rare": quantity(0.01, 0.0099**0.5), "pH": quantity(7.4, 0.08)}
    terms = [term("income", 2e-5, 3e-6), term("rare", 1, 0.9), term("pH", -4, 0.5), term("<b>", "collinear")]
    html = estimates_page.forest(study(terms, columns=columns), schema_of(*columns, "<b>"), Names())
    expected = (
        "income, per 10,000 units 1.22 (",
        "rare = 1, against 0 2.72 (",
        "pH, per 0.1 units 0.67 (",
        "no estimate: it f",
    )
    assert [words for words in expected if words not in text_of(html)] == []
    assert drawn(html) == pytest.approx([1.22, 2.72, 0.67], rel=0.01)
    assert (re.findall('class="((?:open )?mark)"', html)[:2], "<b>" in html) == (["mark", "open mark"], False)


def test_far_end_of_a_safe_interval_does_not_round_the_near_one_to_zero():
    assert safe_figures(term("x", 9000, without=[9000, 0.5, 9000]), as_ratio=False) == "0.30 to 9000.20"


def test_report_draws_the_safe_interval_and_names_the_sites_behind_a_move_or_a_gap():
    moved = term("x", 2, without=[2, 2, 0.5], moves=["node2"])
    found = study([moved, term("y", "collinear", without=["collinear", "collinear", 1])])
    html = estimates_page.forest(found, schema_of("x", "y"), Names())
    expected = "1.36 to 8.99 yes ; it moves without node2", "no estimate, except without node2"
    assert [words for words in expected if words not in text_of(html)] == []
    ((left, right),) = re.findall(r'<polygon points="([\d.]+),\d+ ([\d.]+),', html)
    as_squares = html.partition("<tbody")[0] + "".join(f"M{float(x) - 4} 0h8" for x in (left, right))
    assert drawn(as_squares) == pytest.approx(moved["safe_ratio_interval"], rel=0.01)
    assert "moves 1 estimate by more than 4 standard errors" in estimates_page.headline(found)


def test_absurd_estimates_leave_an_axis_with_a_few_ticks_and_a_finite_picture():
    rng = random.Random(0)
    for _ in range(300):
        sizes = [10 ** rng.uniform(-12, rng.choice([0, 3, 290])) for _ in range(rng.randrange(4))]
        terms = [term("x", size * rng.gauss(0, 3), size) for size in sizes] + [term("y", "separation")]
        found = study(terms, rng.choice(["linear", "cox"]), {"x": quantity(0, 10 ** rng.uniform(-30, 30))})
        pictures = "".join(re.findall("<svg.*?</svg>", estimates_page.forest(found, schema_of("x"), Names())))
        assert (2 <= pictures.count("<text") <= 9, re.search("nan|inf", pictures)) == (True, None)


def test_each_class_has_its_own_plot_and_a_long_one_repeats_the_axis():
    schema = schema_of("x", target={"name": "stage", "categories": ["I", "II", "III"]})
    terms = [term("x", 0.5, of=of) for _ in range(60) for of in ("II", "III")]
    html = estimates_page.forest(study(terms, "multinomial"), schema, Names(schema.target)).partition("<details")[0]
    assert re.findall("<h3>Adjusted odds ratios of (.*?)<", html) == [
        f"stage = {one}, against stage = I" for one in ("II", "III")
    ]
    assert html.count(">1</text>") == 2 * 3


def test_methods_give_rows_follow_up_empty_cells_adjustment_and_version(network_of_tables):
    target = {"name": "status", "categories": ["alive", "dead"], "events": ["dead"]}
    columns = [{"name": "age", "indicator": True}, {"name": "arm", "categories": ["a", "b"]}]
    schema = schema_of(loss="cox", target=target, time={"name": "days"}, columns=columns)
    genesis = network_of_tables[0]
    genesis = genesis.model_copy(update={"training": genesis.training.model_copy(update={"data": schema})})
    described = {"age": quantity(60, 9, 30), "arm": {"counts": {"a": 150, "b": 150}, "empty": 0}}
    found = study([MOVED], "cox", described, time_at_risk=9000.0, withheld=4, incomplete=7)
    found["fits"][3]["errors"] = "cluster"
    for site, time in zip(found["sites"], (500.0, 1000.0, 7500.0), strict=False):
        site["time_at_risk"] = time
    text = " ".join(methods.paragraphs(genesis, Names(schema.target), found, None, None, "9.8", None))
    expected = [
        "300 rows from 3 sites: node0, node1 and node2",
        "withheld 4 further rows",
        "time (days) to status = dead",
        "omitted 7 rows with a missing value",
        "120 events",
        "9,000 in total, and 30 for each patient",
        "ranged from 5 to 75",
        "arm (reference a)",
        "missing for age in 30 (10.0 %).",
        "missing-indicator",
        "Efron",
        "The fit without node2 had another kind of standard errors",
        "Without node1, an estimate moved",
        "another fit than the estimates",
        "p2pnode 9.8",
    ]
    assert [words for words in expected if words not in text] == []


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (["processed.va.data", "processed.basel.data"], ["va", "basel"]),
        (["a.csv", "b.xlsx"], ["a.csv", "b.xlsx"]),
        (["data.csv", "data.csv"], ["data (node0)", "data (node1)"]),
        (["node1.csv", "node0.csv"], ["node1 (node0)", "node0 (node1)"]),
        (["node0.csv", ".csv"], ["node0.csv", ".csv"]),
    ],
)
def test_nodes_of_a_testnet_get_distinct_names_from_their_files(files, expected):
    assert list(Names(tables=dict(zip(SITES, files, strict=False))).sites.values()) == expected
