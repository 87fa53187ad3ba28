"""Files are read as editors save them, and refused quickly where they are too large or ambiguous."""

import json
import os
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZipFile

import pytest

from p2pnode.system.user_files import read_bytes, read_json, read_toml
from tests.p2pnode.config.test_genesis import GENESIS, VALUES, changed
from tests.raising import raises


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    return tmp_path_factory.mktemp("files") / "file"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_encodings_and_line_ends_give_the_same_values(file, encoding, mark, newline):
    file.write_text(mark + 'a = "ü"\nb = 1\n', encoding=encoding, newline=newline)
    assert read_toml(file, "") == {"a": "ü", "b": 1}
    file.write_text(mark + '{"a": "ü",\n"b": 1}\n', encoding=encoding, newline=newline)
    assert read_json(file, 100, "") == {"a": "ü", "b": 1}


def test_unknown_encoding_is_not_guessed(file):
    file.write_text('b = 1\na = "ü"', encoding="cp1252")
    with raises("file.wrong-encoding", match="line 2 .*UTF-8"):
        read_toml(file, "")


def test_limit_is_exact_and_holds_for_streams(file):
    file.write_bytes(b"abc")
    assert read_bytes(file, 3, "") == b"abc"
    for path in (file, Path("/dev/zero")):
        with raises("file.too-large", match=" 2 bytes"):
            read_bytes(path, 2, "")


@pytest.mark.long
@pytest.mark.parametrize(
    "line",
    ["genesis show X", "genesis new X", "experiment X", "replay X", "report .", "verify-evidence X --genesis g"],
)
def test_commands_refuse_a_huge_file_by_its_size(call, tmp_path, monkeypatch, line):
    monkeypatch.chdir(tmp_path)
    GENESIS.save(Path("g"))
    Path("results.jsonl").touch()
    os.truncate("results.jsonl", 2**28 + 1)
    code, _, error = call(*line.replace("X", "results.jsonl").split())
    assert (code, "larger than the limit" in error) == (2, True), error


def test_packed_home_takes_no_more_disk_than_its_file(call, tmp_path):
    with ZipFile(tmp_path / "packed", "w", ZIP_DEFLATED) as archive:
        archive.writestr("zeros", bytes(10**5))
        archive.comment = b"0" * 32
    assert "more than its own size" in call("unpack", tmp_path / "packed", tmp_path / "home")[2]


@pytest.mark.parametrize(
    ("text", "cause", "lines"),
    [
        ('{"f": 0, ' + json.dumps(VALUES)[1:], "'f' appears 2 times", 1),
        (json.dumps(changed("members", [{}] * 20_000)), "members.0.name", 3),
        (json.dumps(VALUES | {f"\n{key}": 0 for key in range(50)}), "and 40 more", 11),
        (json.dumps(changed("training.task", "a\x1b[31m\nb")), "cannot be shown", 1),
        (json.dumps(changed("members.0.name", "Clinic_A")), "lower-case", 1),
    ],
    ids=["twice", "members", "keys", "escape", "name"],
)
def test_wrong_genesis_gets_a_short_and_true_answer(call, file, text, cause, lines):
    file.write_text(text)
    code, _, error = call("genesis", "show", file)
    assert (code, cause in error, len(error.splitlines())) == (2, True, lines), error


@pytest.mark.parametrize("part", [".a", ' . "b\\""', ".'c'"])
def test_key_of_many_parts_is_refused_before_it_is_parsed(tmp_path, part):
    (tmp_path / "s.toml").write_text(f"a{part * 200_000} = 1\n")
    with raises("file.key-too-long"):
        read_toml(tmp_path / "s.toml", "")
