"""Each error in the source has a code and keeps its remedy in a field, so that no program needs to parse a message."""

import ast
import pickle
import re

import pytest

from p2pnode import errors
from p2pnode.errors import ConfigError, DiskError
from p2pnode.findings import Finding, Refusal
from p2pnode.sitedata.tables.schema.outcome_columns import _AmbiguousEvent
from tests.test_architecture import ROOT, sources

CLASSES = {name for name, value in vars(errors).items() if isinstance(value, type) and issubclass(value, Exception)}

GENERAL = {"ConfigError", "P2PNodeError"}
"""The code of these classes does not say what is wrong, so each of their errors needs its own."""

CODE = re.compile(r"[a-z0-9]+(-[a-z0-9]+)*(\.[a-z0-9]+(-[a-z0-9]+)*)+")

WITHOUT_REMEDY = """
    card.key-or-address-taken consent.declined data.damaged-file data.fewer-samples-than-nodes data.files-mismatched
    evidence.does-not-hold evidence.malformed home.exists home.in-use home.not-found
    home.not-writable home.wrong-certificate invitation.invalid-reply key.damaged key.exists
    key.not-ed25519 key.not-in-genesis key.unreadable node.index-out-of-range option.alpha-out-of-range
    option.table-count rule.needs-own-vector rule.negative-f rule.own-vector-not-found rule.too-few-vectors
    weights.pretrained-file-changed
"""
"""The code of each place that has no advice, or has it within its text. Every other general error has a remedy."""


def faults(source):
    for call in ast.walk(ast.parse(source)):
        if not isinstance(call, ast.Call):
            continue
        name, text = ast.unparse(call.func).rpartition(".")[2], ast.unparse(ast.List(call.args))
        if name in CLASSES:
            code = next((one.value for one in call.keywords if one.arg == "code"), None)
            if code is None and name in GENERAL:
                yield call.lineno, "no code"
            has_remedy = any(one.arg == "remedy" for one in call.keywords)
            if name in GENERAL and not has_remedy:
                yield call.lineno, f"no remedy for {getattr(code, 'value', '?')}"
            if isinstance(code, ast.Constant) and not CODE.fullmatch(code.value):
                yield call.lineno, "malformed code"
            if "Remedy:" in text:
                yield call.lineno, "remedy in the text"
        elif name in ("partition", "rpartition", "split", "replace", "find", "index") and "Remedy" in text:
            yield call.lineno, "parses a message"


@pytest.mark.long
def test_errors_have_their_code_and_remedy_as_fields():
    found = [(str(file.relative_to(ROOT)), *one) for file in sources("p2pnode") for one in faults(file.read_bytes())]
    expected = [f"no remedy for {code}" for code in WITHOUT_REMEDY.split()]
    assert [one for one in found if one[-1] not in expected] == []
    assert sorted(fault for *_, fault in found) == sorted(expected)


@pytest.mark.parametrize(
    ("source", "fault"),
    [
        ("ConfigError('x', remedy='y')", "no code"),
        ("ConfigError('x', code='a.b')", "no remedy for a.b"),
        ("errors.ConfigError('x', code='Wrong', remedy='y')", "malformed code"),
        ("DiskError(f'{x}. Remedy: y')", "remedy in the text"),
        ("str(error).partition('. Remedy')[0]", "parses a message"),
    ],
)
def test_planted_faults_are_found(source, fault):
    assert list(faults(source)) == [(1, fault)]


def fields(error):
    return type(error), error.code, error.text, error.remedy, str(error)


def test_fields_make_the_message_and_survive_rewording_and_the_way_between_processes():
    error = DiskError("a: full", code="disk.full", remedy="make room")
    assert fields(error) == (DiskError, "disk.full", "a: full", "make room", "a: full. Remedy: make room")
    assert error.args == (str(error),)
    assert fields(pickle.loads(pickle.dumps(error))) == fields(error)
    assert fields(error.reworded("b")) == (DiskError, "disk.full", "b", "make room", "b. Remedy: make room")
    assert fields(ConfigError("plain")) == (ConfigError, "command.refused", "plain", "", "plain")


def test_finding_takes_the_fields_of_an_error_whatever_its_text_quotes():
    found = Finding.of("data", "bad", ConfigError("the cell 'a. Remedy: b' is no number", remedy="correct it"))
    assert (found.text, found.remedy) == ("the cell 'a. Remedy: b' is no number", "correct it")


def test_finding_of_several_faults_has_the_first_cause_as_its_text():
    found = Finding.of("data", "bad", ConfigError("first. Remedy: one\nsecond", remedy="two"))
    assert (found.text, found.remedy) == ("first", "one\nsecond. Remedy: two")


def test_finding_keeps_the_message_of_an_error_that_asks_a_question():
    error = _AmbiguousEvent("which is the event?", remedy="name it")
    assert Finding.of("data", "bad", error).message == "which is the event? Remedy: name it"


def test_refusal_has_the_fields_of_its_last_finding():
    refusal = Refusal(Finding("a.b", "bad", "first", "one"), Finding("c.d", "bad", "second", "two"))
    assert (refusal.code, refusal.remedy) == ("c.d", "two")
    assert str(refusal.reworded(f"file: {refusal.text}")) == f"file: {refusal}"
    assert fields(pickle.loads(pickle.dumps(refusal))) == fields(refusal)
