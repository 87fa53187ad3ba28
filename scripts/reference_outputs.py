"""Writes docs/reference/keys.md from the types in `p2pnode.outputs`.

That package's docstring says where a key's meaning stands.
"""

import ast
import inspect
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from pkgutil import resolve_name
from types import NoneType, UnionType
from typing import Annotated, Literal, Union, get_args, get_origin, get_type_hints, is_typeddict

from p2pnode.outputs.estimates import EstimatesJson
from p2pnode.outputs.history import HistoryJson
from p2pnode.outputs.joining import JoinedSiteJson
from p2pnode.outputs.report import ReportJson
from p2pnode.outputs.result import ResultJson
from p2pnode.outputs.status import StatusJson
from p2pnode.outputs.summary import HonestNodeJson, SummaryJson

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "reference" / "keys.md"

OUTPUTS: dict[type, str] = {
    StatusJson: "`/status` and `p2pnode status --json`",
    ResultJson: "`result.json`. The result of `fit` and `attach` has [these attributes](python.md#further-names)",
    HistoryJson: "`/history?since=STEP` and `history.json`",
    SummaryJson: "`summary.json` and `p2pnode testnet --json`",
    ReportJson: "`p2pnode report --json`",
    EstimatesJson: "`p2pnode estimates --json`",
}
"""Each type that p2pnode hands out → where it appears."""

_HEAD = """# Keys of JSON

This page lists every key of a status, a result, a history, a summary, a report and a study's estimates.
`scripts/docs reference` writes it from the types in `p2pnode/outputs/`. A key that is marked as optional may be absent.
It may be null if its type or its meaning says so.
`a.b` is the key `b` of the object `a`, or of each object in the list `a`."""

_FOR_VIEWS = {
    *("MissingPeerJson", "LatePeerJson", "LinkJson", "GoodhartJson", "LimitJson"),
    *("HistoryJson", "ExchangeJson", "StepJson", "AggregationJson"),
    *("RecipeExchangeJson", "AttackerJson", "LeaveOneOutJson", "AlarmsJson", "PerturbationJson", "RecoveryJson"),
    *("JoinedSiteJson", "AllRowsJson", "MeasureOnAllRowsJson", "PreferredJson", "HarmJson", "RemovalJson"),
    *("LeftOutJson", "RunStateJson", "OverSitesJson", "LeftOutSiteJson", "ValidationJson", "ChangeJson"),
}
"""Details that mainly the dashboard, a report and a testnet's printed summary read.

The page names their keys, and links to their docstrings.
"""

_IN_PLACE = {
    *("WaitingJson", "LastMessageJson", "ProposalJson", "BestRoundJson", "LeftOutScoresJson", "PrivacyJson"),
    *("FaultJson", "DiskJson", "TopJson", "SamplesJson", "VerdictJson", "EvaluationJson", "EvidenceFileJson"),
    *("SetRunJson", "NewtonJson", "SplitJson", "JoiningJson", "AddsJson"),
}
"""Small parts that only one key has, and whose summary would repeat that key's meaning. Their rows follow its row."""

_SIMPLE = {str: "text", int: "integer", float: "number", bool: "boolean", NoneType: "null", object: "any value"}

_MIRROR = re.compile(r"`([\w.]+)` as JSON\.")
_ARGUMENT = re.compile(r"^    ([\w, ]+): (.*(?:\n {8}.*)*)", re.MULTILINE)


def page() -> str:
    """Return the whole page as it must be committed."""
    return "\n\n".join([_HEAD, *_sections()]) + "\n"


def meanings(kind: type) -> dict[str, str]:
    """Return the meaning of each documented key of a TypedDict, including the keys that it inherits."""
    found = _arguments(described_by(kind))
    hints = get_type_hints(kind, include_extras=True)
    found |= {key: get_args(hint)[1] for key, hint in hints.items() if get_origin(hint) is Annotated}
    definition = _definition(kind)
    for base in definition.bases if definition else ():
        if is_typeddict(inherited := resolve_name(f"{kind.__module__}:{ast.unparse(base)}")):
            found |= meanings(inherited)
    for statement, following in pairwise(definition.body if definition else ()):
        match statement, following:
            case ast.AnnAssign(target=ast.Name(key)), ast.Expr(ast.Constant(str(text))):
                found[key] = _prose(text)
    return found


def listed() -> list[type]:
    """Return the types on the page: each output, followed by those of its parts that no earlier output has."""
    shown = set(OUTPUTS)
    return [kind for output in OUTPUTS for kind in (output, *_parts(output, shown))]


def _sections() -> Iterator[str]:
    first_in: dict[str, type] = {}
    for kind in listed():
        if kind in OUTPUTS:
            yield f"## {kind.__name__}"
            yield f"{_summary(kind)} You find it in {OUTPUTS[kind]}."
        elif kind.__name__ in _IN_PLACE:
            continue
        else:
            yield f"### {kind.__name__}"
            yield _summary(kind)
        yield from _names(kind) if kind.__name__ in _FOR_VIEWS else _keys(kind, first_in)


def _parts(kind: object, shown: set[type]) -> Iterator[type]:
    """Yield the TypedDicts inside a type that are not in `shown` yet, and add them to it."""
    for inner in get_type_hints(kind).values() if is_typeddict(kind) else get_args(kind):
        if not is_typeddict(inner):
            yield from _parts(inner, shown)
        elif inner not in shown:
            shown.add(inner)
            yield inner
            yield from _parts(inner, shown)


def _summary(kind: type) -> str:
    return _prose((inspect.getdoc(described_by(kind)) or "").partition("\n\nArgs:")[0])


def _names(kind: type) -> Iterator[str]:
    """Yield the keys of a type without their meanings, and a link to the file that has these."""
    names = []
    for key, hint in get_type_hints(kind).items():
        inner = [(f"{key}.{name}", of) for part in _parts_in_place(hint) for name, of in get_type_hints(part).items()]
        for name, of in ((key, hint), *inner):
            section = re.search(r"\[\w+\]\((#\w+)\)", _words(of))
            names.append(f"[`{name}`]({section[1]})" if section else f"`{name}`")
    source = Path(inspect.getfile(described_by(kind))).relative_to(ROOT)
    yield f"[`{source.name}`](../../{source}) explains its keys: {', '.join(names)}."


def _keys(kind: type, first_in: dict[str, type]) -> Iterator[str]:
    """Yield the keys of a type. `first_in` has the type under which each row stands, and later ones refer to it.

    Keys with the same type and meaning share a row.
    """
    rows: dict[str, list[str]] = {}
    repeated: dict[type, list[str]] = {}
    for key, hint, text in _rows(kind):
        from_result = _is_copied_from_result(kind, key) or text.endswith(", as in the result.")
        first = ResultJson if from_result else first_in.setdefault(f"{key} {text}", kind)
        if first is not kind:
            repeated.setdefault(first, []).append(f"`{key}`")
            continue
        rows.setdefault(text, []).append(f"`{key}`")
        for part in _parts_in_place(hint):
            for inner, _, inner_text in _rows(part):
                rows.setdefault(inner_text, []).append(f"`{key}.{inner}`")
    if rows:
        yield "\n".join(f"- {', '.join(keys)} {text}" for text, keys in rows.items())
    for earlier, keys in repeated.items():
        yield f"As in {_words(earlier)}: {', '.join(keys)}."


def _rows(kind: type) -> Iterator[tuple[str, object, str]]:
    """Yield each key of a type with its own type, and with the rest of its line."""
    described, optional = meanings(kind), vars(kind)["__optional_keys__"]
    for key, hint in get_type_hints(kind).items():
        words = _words(hint)
        if re.search(r"\bnull\b", described[key]):
            words = re.sub(r",? or null$", "", words)
        yield key, hint, f"({words}{', optional' * (key in optional)}): {described[key]}"


def _parts_in_place(hint: object) -> Iterator[type]:
    """Yield the parts of a key's type that have no section of their own."""
    if isinstance(hint, type) and hint.__name__ in _IN_PLACE:
        yield hint
    for inner in get_args(hint):
        yield from _parts_in_place(inner)


def _is_copied_from_result(kind: type, key: str) -> bool:
    """Return whether a summary takes this key from a node's result. `steps` also has a value without a result."""
    return (
        kind in (HonestNodeJson, JoinedSiteJson) and key not in ("name", "steps") and key in get_type_hints(ResultJson)
    )


def _words(hint: object) -> str:
    """Return a type in the words of JSON, with a link to each section that it names."""
    origin, inner = get_origin(hint), get_args(hint)
    if isinstance(hint, type) and is_typeddict(hint):
        return "object" if hint.__name__ in _IN_PLACE else f"[{hint.__name__}](#{hint.__name__.lower()})"
    if origin in (Union, UnionType):
        return (", or " if any(map(get_args, inner)) else " or ").join(map(_words, inner))
    if origin is Literal:
        return ", ".join(f"`{json.dumps(value)}`" for value in inner)
    if origin in (list, Sequence) or ... in inner:
        return f"list of {_item(inner[0])}"
    if origin is tuple:
        return f"list: {', '.join(map(_item, inner))}"
    if origin in (dict, Mapping):
        return f"map to {_item(inner[1])}"
    assert isinstance(hint, type), hint
    return _SIMPLE[hint]


def _item(hint: object) -> str:
    return f"({words})" if re.search(",| or ", words := _words(hint)) else words


def described_by(kind: type) -> type:
    """Return the dataclass that a type mirrors, or else the type itself."""
    mirror = _MIRROR.fullmatch(kind.__doc__ or "")
    described: type = resolve_name(mirror[1]) if mirror else kind
    return described


def _definition(kind: type) -> ast.ClassDef | None:
    """Return the source of a class, or None for a TypedDict that was made by a call."""
    module = ast.parse(Path(inspect.getfile(kind)).read_text(encoding="utf-8"))
    return next((one for one in module.body if isinstance(one, ast.ClassDef) and one.name == kind.__name__), None)


def _arguments(kind: type) -> dict[str, str]:
    """Return the "Args" of a class's docstring as sentences."""
    items = _ARGUMENT.findall((inspect.getdoc(kind) or "").partition("Args:\n")[2])
    return {key: _prose(_capitalised(text)) for keys, text in items for key in keys.split(", ")}


def _capitalised(text: str) -> str:
    return text[0].upper() + text[1:] if text[0].isascii() else text


def _prose(text: str) -> str:
    return re.sub(r"\bNone\b", "null", " ".join(text.split()))
