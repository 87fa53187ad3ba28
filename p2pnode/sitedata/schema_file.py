"""A schema as a TOML file that its owner can edit, and what of it the peers see."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from p2pnode.config.data_schema import HIDDEN, Column, DataSchema
from p2pnode.config.settings import check
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import Format
from p2pnode.legacy.records import with_stated_layers
from p2pnode.sitedata.wording import listed
from p2pnode.system.user_files import SETTINGS_BYTES_MAX, read_json, read_toml

SCHEMA = Format("schema", 4)

SCHEMA_BYTES_MAX = 2**20
"""The entries of a schema's columns may take at most this many bytes, as `bytes_of` counts them.

A genesis and a founder's reply may have four times as many. The first indents the schema, and the second may hold two.
"""

_PREFACE = """\
# The data schema, for --schema. It becomes part of the genesis, so every member sees all of it.
# Remove a [[columns]] entry to ignore that column. A column holds numbers unless it has categories:
#   categories = ["female", "male"]    aliases = { f = "female" }    missing = ["0", "-999"]
#   other = true: unlisted values count as one more category    zero = ["None", ""]: these mean 0
#   indicator = true: the model sees where a value is missing
# With statistics = "schema", each column of numbers needs a centre and a scale.
"""


def load_schema(path: Path) -> DataSchema:
    """Reads a schema from a TOML file, or from a `.json` file with the output of `p2pnode schema --json`.

    Raises:
        ConfigError: if the file is missing, has a mistake, or is too large for a genesis.
    """
    remedy = "write one with `p2pnode schema`"
    is_json = path.suffix.lower() == ".json"
    values = read_json(path, SETTINGS_BYTES_MAX, remedy) if is_json else read_toml(path, remedy)
    values = with_stated_layers(values)
    if values.get("model") == "mlp":
        values.setdefault("hidden", HIDDEN)
    schema = check(DataSchema, SCHEMA.content(values, path), path)
    require_small(schema.row_columns, path)
    return schema


def bytes_of(column: Column) -> int:
    """Returns the size of a column's entry in a schema's file, without the statistics that a network may add to it."""
    entries = {key: value for key, value in column.model_dump().items() if key not in ("centre", "scale")}
    return len(f"\n[[columns]]\n{_entries(entries)}".encode())


def require_small(columns: Sequence[Column], source: Path) -> None:
    """Raises `ConfigError` if these columns take more than `SCHEMA_BYTES_MAX` in a schema, and names the largest."""
    if (size := sum(map(bytes_of, columns))) > SCHEMA_BYTES_MAX:
        largest = [column.name for column in sorted(columns, key=bytes_of, reverse=True)]
        raise ConfigError(
            f"{source}: the schema's columns take at least {size:,} bytes; the limit is {SCHEMA_BYTES_MAX:,}",
            remedy=f"shorten the categories, or leave out columns. The largest are {listed(largest)}",
            code="schema.too-large",
        )


def schema_text(schema: DataSchema) -> str:
    values = schema.model_dump()
    tables = [(f"[{name}]", values.pop(name)) for name in ("target", "time", "exposure") if name in values]
    tables += [("[[columns]]", column) for column in values.pop("columns", ())]
    shown = {"model": schema.model, "test_share": schema.test_share} if schema.target else {}
    if schema.model == "mlp":
        values["hidden"] = schema.hidden  # An empty list must be stated, since the default is another.
    head = _PREFACE + _entries({"version": SCHEMA.version, **shown, **values})
    return head + "".join(f"\n{name}\n{_entries(table)}" for name, table in tables)


def _entries(table: Mapping[str, object]) -> str:
    """Returns a line of TOML for each entry. JSON writes printable values as TOML does, but for `:` in place of `=`."""
    return "".join(f"{k} = {json.dumps(v, ensure_ascii=False, separators=(', ', ' = '))}\n" for k, v in table.items())


def outcome_words(schema: DataSchema) -> str:
    """What kind of outcome the target of a table is."""
    target = schema.target
    assert target is not None
    if schema.time is not None:
        censored = [one for one in target.categories if one not in target.events]
        return (
            f"{_subject(target.events)} the event and {_subject(censored)} censored, at the time {schema.time.name!r}"
        )
    if schema.loss == "poisson":
        return "a count" + ("" if schema.exposure is None else f", in proportion to {schema.exposure.name!r}")
    return listed(target.classes) or "a number"


def _subject(values: Sequence[str]) -> str:
    return f"{listed(values) or 'nothing'} {'are' if len(values) > 1 else 'is'}"


def disclosure(schema: DataSchema, *, kept: bool = False) -> str:
    """What the peers learn of a site's data, besides its updates. `kept`: the initial weights bring the statistics."""
    statistics = {
        None: "",
        "schema": ", and each column's centre and scale",
        "agreed": ". Each site also sends them the mean and the deviation of each column of numbers",
    }
    more = statistics["schema" if kept else schema.statistics]
    if schema.loss == "cox" and schema.statistics is not None:
        more += ". That includes the share of rows with an event, but not their times"
    return f"the peers see the schema: the names of columns, categories and classes{more}"
