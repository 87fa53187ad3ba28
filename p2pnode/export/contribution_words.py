"""Puts a record of contributions into words, for the terminal and the report.

A record here is the `as_json` of a `Contributions`. Its validation admits no text but the names of members.
"""

from collections.abc import Mapping

from p2pnode.node.runtime.spans import in_words
from p2pnode.outputs.export import ContributionsJson, ExportJson, OnnxExportJson
from p2pnode.sitedata.wording import counted

_MEMBERS_SHOWN_MAX = 16


def after_export(result: ExportJson | OnnxExportJson) -> str:
    """Returns the lines that `export` adds to its text."""
    if (record := result["contributions"]) is None:
        return (
            "\ncounted  unknown: this home has no counts that end with the model's round. Another member's export may "
            "say whose data the model has"
        )
    signatures = _signatures(record, certified="certificate" in result)
    return f"{_lines(record)}\nrecord   {result['contributions_file']}: {signatures}"


def after_verification(record: ContributionsJson | None) -> str:
    """Returns the lines that `verify-model` adds to its text."""
    if record is None:
        return (
            "\ncounted  unknown: the model has no record of whose data it has. An earlier release exported it, or its "
            ".contributions file was left behind. A signature does not show that its signer's data counted"
        )
    return f"{_lines(record)}\nrecord   fits the certificate and the genesis, but {_signatures(record, certified=True)}"


def of_set(records: Mapping[str, ContributionsJson | None]) -> str:
    """Returns the lines that `verify-model` adds for a set, given the record of the model without each member."""
    lines = [
        ("" if at else "counted", f"without {name}: {_in_one_line(one)}")
        for at, (name, one) in enumerate(records.items())
    ]
    known = {name: record for name, record in records.items() if record is not None}
    lines += [("warning", f"without {name}: {text}") for name, one in known.items() for text in rarely_counted(one)]
    if authors := sorted({record["stated_by"] for record in known.values()}):
        lines.append(("record", f"the counts in the set are not signed, and only {_few(authors)} states them"))
    return "".join(f"\n{label:<8} {text}" for label, text in lines)


def _in_one_line(record: ContributionsJson | None) -> str:
    """Says how often each member counted. In a large network, it names only those that counted least."""
    if record is None:
        return "unknown, because the model has no record"
    counts = {name: part["counted"] for name, part in record["members"].items() if name != record.get("left_out")}
    names = sorted(counts, key=counts.__getitem__) if len(counts) > _MEMBERS_SHOWN_MAX else list(counts)
    each = [f"{name} in {counts[name]:,}" for name in names]
    line = f"of {counted(record['aggregations'], _unit(record))}, {_few(each)}"
    return f"{line}; the record covers {coverage}" if (coverage := _coverage(record)) else line


def for_the_report(record: ContributionsJson) -> str:
    """Returns the sentences below the report's table of members."""
    sentences = [f"Note that {_signatures(record, certified=record['model'] is not None)}."]
    if record["by_samples"] and record["unit"] == "round" and not record["masked"]:
        sentences.insert(0, "100 % is a member's weight by samples, after any cap.")
    if coverage := _coverage(record):
        sentences.insert(0, f"The shares cover {coverage}.")
    return " ".join(sentences)


def _lines(record: ContributionsJson) -> str:
    labelled = [
        *(("counted" if place == 0 else "", line) for place, line in enumerate(_member_lines(record))),
        ("weight", _meaning_of_weight(record) if record["aggregations"] else None),
        ("covers", _coverage(record)),
        *(("warning", text) for text in (*rarely_counted(record), _absence(record))),
    ]
    return "".join(f"\n{label:<8} {text}" for label, text in labelled if text)


def rarely_counted(record: ContributionsJson) -> list[str]:
    """Returns a sentence on the members that never counted, and one on those that seldom did."""
    members, total, unit = record["members"], record["aggregations"], _unit(record)
    never = [name for name in record["rarely_counted"] if not members[name]["counted"]]
    seldom = [name for name in record["rarely_counted"] if members[name]["counted"]]
    found = []
    if never:
        is_certain = unit == "round" and total == record["rounds"]
        effect = "so this run trained the model without" if is_certain else "so the model may lack"
        data = "its data" if len(never) == 1 else "their data"
        found.append(f"{_few(never)} counted in none of {counted(total, unit)}, {effect} {data}")
    if seldom:
        most = max(members[name]["counted"] for name in seldom)
        limit = "only" if len(seldom) == 1 else "at most"
        found.append(f"{_few(seldom)} counted in {limit} {most:,} of {counted(total, unit)}")
    return found


def _absence(record: ContributionsJson) -> str | None:
    if not record["missed"] or record["stated_by"] == record.get("left_out"):  # The model lacks nothing by that.
        return None
    rounds = counted(record["rounds"], record["unit"])
    return f"{record['stated_by']} did not train in {record['missed']:,} of {rounds}, as it started late or was away"


def _coverage(record: ContributionsJson) -> str | None:
    """Says which rounds the counts cover, unless they cover all of the model's rounds."""
    author, unit, covered = record["stated_by"], record["unit"], record["covered"]
    if not record["rounds"]:
        return f"no {unit}: this is the initial model, so no member's data of this run are in it"
    if covered == record["rounds"]:
        return None
    ranges = f" ({in_words(record['seen'], unit)})" if record["seen"] else ""
    how_many = "only some" if covered is None else f"only {covered:,}" if covered else "none"
    return (
        f"{how_many} of the model's {counted(record['rounds'], unit)}{ranges}. {author} has no counts of "
        f"{'the others' if record['aggregations'] else 'them'}; another member's export may have them"
    )


def _meaning_of_weight(record: ContributionsJson) -> str:
    """Says what the weights are, or why they are unknown."""
    if record["unit"] == "step":
        return f"is not recorded in this recipe. The counts are of {record['stated_by']}'s own aggregates only"
    if record["masked"]:
        return "is hidden by the masks: a member counted if its update was in the sum, after a cut to the common bound"
    if all(member["weight"] is None for member in record["members"].values()):
        return "was not recorded"
    due = "its weight by samples, after any cap" if record["by_samples"] else "an equal weight"
    return f"is how much of a member's updates the rule kept; 100% is {due}"


def _signatures(record: ContributionsJson, *, certified: bool) -> str:
    """Says what of the record is signed."""
    statement = f"the counts and weights are not signed, and only member {record['stated_by']} states them"
    if not certified:
        return statement
    return f"{statement}. The members signed only the model, the run's number of {record['unit']}s, and who is a member"


def _member_lines(record: ContributionsJson) -> list[str]:
    """In a large network, only the members that counted least get a line."""
    members, total, unit = record["members"], record["aggregations"], _unit(record)
    if not total:
        return []
    names = list(members)
    if len(names) > _MEMBERS_SHOWN_MAX:
        names.sort(key=lambda name: members[name]["counted"])
    shown, others = names[:_MEMBERS_SHOWN_MAX], names[_MEMBERS_SHOWN_MAX:]
    name_width, count_width = max(map(len, shown)), len(f"{total:,}")
    found = []
    for name in shown:
        member = members[name]
        line = f"{name:<{name_width}} in {member['counted']:>{count_width},} of {counted(total, unit)}"
        line += f" ({_percent(member['counted'], total)})"
        if member["weight"] is not None:
            line += f", weight {member['weight']:.0%}"
        if name == record.get("left_out"):
            line += "; this run leaves it out"
        elif member["eligible"] not in (None, total):
            line += f"; it was a member in {member['eligible']:,} of them"
        found.append(line)
    if others:
        found.append(f"and {len(others):,} more, each in {members[others[0]]['counted']:,} or more; --json has all")
    return found


def _percent(part: int, total: int) -> str:
    """Only none of the rounds reads 0%, and only all of them 100%."""
    percent = round(100 * part / total)
    return f"{min(99, max(1, percent)) if 0 < part < total else percent}%"


def _unit(record: ContributionsJson) -> str:
    """A step may have several exchanges, and the record counts each."""
    return "round" if record["unit"] == "round" else "exchange"


def _few(names: list[str]) -> str:
    more = len(names) - _MEMBERS_SHOWN_MAX
    return ", ".join(names[:_MEMBERS_SHOWN_MAX]) + (f" and {more:,} more" if more > 0 else "")
