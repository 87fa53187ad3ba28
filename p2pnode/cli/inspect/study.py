"""Gathers the study's first table for the report of a site or a testnet, and writes it as CSV.

A run on tables without a record has no groups, and one note. Any other run has no table.
"""

from codecs import BOM_UTF8
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Literal

from p2pnode.cli.console import warn_of_suffix
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.errors import ConfigError
from p2pnode.outputs.estimates import EstimatesJson
from p2pnode.outputs.study import GroupJson, StudyTableJson
from p2pnode.sitedata import study_table
from p2pnode.sitedata.cohort import Cohort, read_record
from p2pnode.sitedata.statistics import VALUES_MIN
from p2pnode.sitedata.study_table import Gap, Group
from p2pnode.sitedata.wording import listed
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.system import overwriting
from p2pnode.system.json_text import finite

SOURCES = {
    "exact": "all rows, exact",
    "sent": "training rows, as sent",
    "claimed": "training rows, as claimed",
    "pooled": "training rows, from the claims",
    "fitted": "rows in the estimates",
}
"""The words below the name of a site, for each source of figures."""

_CSV_HEAD = ("column", "category", "figure")

_CSV_FIGURES: dict[Literal["mean", "sample_sd", "population_sd"], str] = {
    "mean": "mean",
    "sample_sd": "sample standard deviation",
    "population_sd": "population standard deviation",
}

_NO_RECORD = "This run has no such table: an earlier release ran it, or its cohort.json is gone."

_EXACT = (
    "Exact figures cover all rows that have a target, for training and for testing, as the schema reads them: its "
    "codes for missing values count as empty cells. Their SD is the sample standard deviation, with n − 1. "
    "Percentages are of these rows."
)

_FITTED = (
    "Columns of “rows in the estimates” are known to every member. Each site has stated its own figures: nobody can "
    "check them, and a false one also changes those of all sites."
)

_ONLY_FITTED = (
    "The table has no figures of all rows, because their difference would reveal those that the estimates lack."
)

_GAPS = {
    Gap.NOT_SHARED: "the sites of this network do not send the figure",
    Gap.NOT_RECEIVED: "the member or this site missed the round that carried the figure",
    Gap.TOO_FEW: f"the column is nearly empty there; a site sends no mean of fewer than {VALUES_MIN} values",
    Gap.INVALID: "the member sent something that no table can have",
    Gap.UNKNOWN: "the figures at hand do not determine it",
}


def of_site(home: Home, genesis: Genesis, name: str, estimates: EstimatesJson | None = None) -> StudyTableJson | None:
    """The content for the site of this name. The figures that come with the estimates replace the claims of training.

    Raises:
        ConfigError: if its record is damaged.
    """
    if not genesis.training.is_of_tables:
        return None
    if (record := read_record(home, genesis)) is None:
        return {"groups": [], "notes": [_NO_RECORD]}
    groups = _as_json(study_table.of_site(name, genesis, record))
    if estimates is not None and estimates["sites"]:
        if only_fitted := _without_exact_figures(genesis, groups[:1], estimates):
            return only_fitted
        groups[1:] = [_fitted(site) for site in estimates["sites"]]
    sources = {group["source"] for group in groups}
    notes = [
        f"The column “{name}: {SOURCES['exact']}” is this site’s own, and has not been shared with any member. Small "
        "counts may identify a person, so check it before you pass this report on."
        + " The privacy budget does not cover it."
        * (genesis.training.privacy is not None),
        _EXACT,
    ]
    if "fitted" in sources:
        notes.append(_FITTED)
    if "pooled" in sources:
        notes += [
            "The other columns have only what the members sent each other for training. They cover the training rows, "
            "and their SD is the population standard deviation, with n. A peer’s figures are its own claims: nobody "
            "can check them, and a Byzantine member can falsify them, and with them those of all sites.",
            "The figures of all sites weight each site by its training rows, so they need that number from every "
            "member. They are those of the pooled training rows unless a peer has empty cells in the column, which it "
            "does not share. A column that is known to have empty cells gets none.",
        ]
    return _content(genesis, groups, notes)


def _without_exact_figures(
    genesis: Genesis, exact: Sequence[GroupJson], estimates: EstimatesJson
) -> StudyTableJson | None:
    """Returns the table of the rows in the estimates alone, unless these are all the rows of the `exact` groups."""
    rows, left_out = (
        {site["site"]: site["rows"] for site in estimates["sites"]},
        {one["site"]: one["left_out"] for one in exact},
    )
    if all(rows.get(group["site"]) == group["rows"] for group in exact if group["site"] != study_table.ALL_SITES):
        return None
    groups = [_fitted(site, left_out.get(site["site"], Gap.NOT_SHARED)) for site in estimates["sites"]]
    return _content(genesis, groups, [_ONLY_FITTED, _FITTED])


def _fitted(site: GroupJson, left_out: float | str = Gap.NOT_SHARED) -> GroupJson:
    return {
        "site": site["site"],
        "source": "fitted",
        "rows": site["rows"],
        "left_out": left_out,
        "columns": site["columns"],
    }


def of_testnet(folder: Path, honest: Sequence[str], estimates: EstimatesJson | None = None) -> StudyTableJson | None:
    """The content for the testnet in this folder, from the homes of its honest nodes.

    Raises:
        ConfigError: if a record is damaged.
    """
    genesis = genesis_in(NetworkFolder(folder).genesis)
    if genesis is None or genesis.training.data is None or not genesis.training.is_of_tables:
        return None
    cohorts = {name: _cohort(Home(folder / name), genesis) for name in honest}
    if not any(cohorts.values()):
        return {"groups": [], "notes": [_NO_RECORD]}
    origin = (
        "These figures come from the homes of the honest nodes, which only a testnet has in one place. The nodes have "
        "not shared them with each other. Attackers are left out. Small counts may identify a person, so check them "
        "before you pass this report on."
    )
    groups, notes = _as_json(study_table.of_testnet(genesis.training.data, cohorts)), [origin, _EXACT]
    if estimates is not None and estimates["sites"]:
        if only_fitted := _without_exact_figures(genesis, groups, estimates):
            return only_fitted
        if (fitted := estimates["sites"][-1])["rows"] != groups[-1]["rows"]:
            groups.append(_fitted(fitted))
            notes.append("The last column describes the rows in the study’s estimates, as all nodes have stated them.")
    return _content(genesis, groups, notes)


def _cohort(home: Home, genesis: Genesis) -> Cohort | None:
    """The home may have begun other runs since the testnet."""
    run = Runs(home).of(genesis)
    record = read_record(home if run is None else run.files, genesis)
    return None if record is None else record.own


def _as_json(groups: Sequence[Group]) -> list[GroupJson]:
    return [finite(asdict(group)) for group in groups]


def _content(genesis: Genesis, groups: list[GroupJson], notes: list[str]) -> StudyTableJson:
    schema = genesis.training.data
    if schema is not None and (period := schema.time or schema.exposure):
        notes.append(f"A row also lacks its target if it has no usable {period.name!r}.")
    if schema is not None and schema.target is not None and schema.target.events:
        name, events = schema.target.name, listed(schema.target.events)
        notes.append(f"{name!r} is 1 in the rows with the event {events}, and 0 in the censored ones.")
    if schema is not None and schema.group is not None:
        notes.append(f"The table counts rows. Several rows may have the same {schema.group!r}.")
    used = {figure for _, _, _, *figures in _lines(groups) for figure in figures if isinstance(figure, str)}
    if used & _GAPS.keys():
        notes.append(" ".join(f"“{gap}”: {meaning}." for gap, meaning in _GAPS.items() if gap in used))
    return {"groups": groups, "notes": notes}


def _lines(groups: Sequence[GroupJson]) -> Iterator[list[float | str]]:
    """A line for each figure: the cells of `_CSV_HEAD`, and then its value in each group."""
    yield ["", "", "rows", *(group["rows"] for group in groups)]
    yield ["", "", "rows left out for lack of a target", *(group["left_out"] for group in groups)]
    for name in groups[0]["columns"]:
        columns = [group["columns"][name] for group in groups]
        if counts := [column["counts"] for column in columns if "counts" in column]:
            yield from ([name, category, "count", *(each[category] for each in counts)] for category in counts[0])
        if numbers := [column for column in columns if "mean" in column]:
            yield from ([name, "", words, *(each[key] for each in numbers)] for key, words in _CSV_FIGURES.items())
        yield [name, "", "empty cells", *(column["empty"] for column in columns)]


def write_csv(content: StudyTableJson | None, folder: Path, file: Path) -> None:
    """Write the table of the report on this folder, with unrounded figures.

    Raises:
        ConfigError: if there is no table, and as `save_csv`.
    """
    if content is None:
        raise ConfigError(
            f"--csv: {folder} is no site or testnet that trained on tables",
            remedy="leave out --csv",
            code="report.not-of-tables",
        )
    if not (groups := content["groups"]):
        raise ConfigError(
            f"--csv: {content['notes'][0].removesuffix('.')}",
            remedy="leave out --csv; the next run will have the table",
            code="report.no-cohort",
        )
    head = [*_CSV_HEAD, *(f"{group['site']}: {SOURCES[group['source']]}" for group in groups)]
    save_csv(head, _lines(groups), file)


def save_csv(head: Sequence[str], lines: Iterable[Sequence[object]], file: Path) -> None:
    """Writes the file of `--csv`, in which no text is a formula. It replaces only a table of the same kind.

    Raises:
        ConfigError: if the file has other content, or it cannot be written.
    """
    from p2pnode.sitedata.tables.predictions import write_rows  # it loads Arrow

    start = ",".join(head[: len(_CSV_HEAD)]).encode()
    overwriting.require_replaceable(
        file, lambda one: overwriting.head(one).removeprefix(BOM_UTF8).startswith(start), "--csv"
    )
    try:
        with file.open("w", encoding="utf-8-sig", newline="") as opened:  # Excel needs the mark
            write_rows([head, *lines], opened)
    except OSError as error:
        raise ConfigError(
            f"--csv {file}: {error.strerror}", remedy="choose another file", code="file.not-writable"
        ) from error
    warn_of_suffix(file, "CSV", (".csv", ".txt"), "; a spreadsheet opens that")
