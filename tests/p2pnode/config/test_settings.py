"""A mistake in settings is a ConfigError with key, value, reason and remedy."""

import re

import pytest
from pydantic import Field, field_validator

from p2pnode.config.settings import Address, Settings, check, split_address
from p2pnode.errors import ConfigError
from tests.raising import raises


class Leaf(Settings):
    size: int = Field(1, description="choose a size")
    bare: int = 0

    @field_validator("size")
    @classmethod
    def _even(cls, size):
        if size % 2:
            raise ValueError("Odd sizes do not fit")
        return size


class Tree(Settings):
    leaves: tuple[Leaf, ...] = Field((), strict=False, description="list leaves")
    only: Leaf | None = None
    ratio: float = 0.5
    word: str = Field("", description="write a word")
    listen: Address = Field("h:1", description="write it as host:port")


def error_of(**values):
    with pytest.raises(ConfigError) as caught:
        check(Tree, values, "some.file")
    return str(caught.value)


def test_checked_table_is_frozen():
    tree = check(Tree, {"leaves": [{"size": 4}], "ratio": 1}, "here")
    assert tree == Tree(leaves=(Leaf(size=4),), ratio=1.0)
    with pytest.raises(ValueError, match="frozen"):
        tree.ratio = 2.0


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (
            {"leaves": [{}, {"size": "4"}]},
            "leaves.1.size = '4': it must be a whole number. Remedy: choose a size",
        ),
        ({"only": {"size": 3}}, "only.size = '3': odd sizes do not fit. Remedy: choose a size"),
        (
            {"leaves": [7]},
            "leaves.0 = '7': it must be a table of keys and values. Remedy: list leaves",
        ),
        ({"only": {"bare": True}}, "only.bare = 'True': it must be a whole number. Remedy: correct the value"),
        ({"z": 1}, "z: there is no such setting. Remedy: remove it, or mend its spelling"),
        ({"only": {"sise": 1}}, "only.sise: there is no such setting. Remedy: remove it, or write size"),
        (
            {"word": "\ud800"},
            "word = '\\ud800': 'utf-8' codec can't encode character '\\ud800' in position 0: surrogates not allowed. "
            "Remedy: write a word",
        ),
        ({"ratio": float("nan")}, "ratio = 'nan': it must be a finite number. Remedy: correct the value"),
    ],
)
def test_mistake_is_reported_with_source_key_value_reason_and_remedy(values, message):
    assert error_of(**values) == f"some.file: {message}"


def test_each_mistake_has_its_own_line():
    assert [re.match(r"some.file: \w+", line)[0] for line in error_of(ratio="x", only=3, more=1).splitlines()] == [
        "some.file: only",
        "some.file: ratio",
        "some.file: more",
    ]


def test_missing_key_is_named_without_a_value():
    class Needs(Settings):
        name: str = Field(description="write a name")

    with raises("settings.invalid", match=r"^x: name: it is missing\. Remedy: write a name$"):
        check(Needs, {}, "x")


def test_value_that_cannot_be_shown_is_reported_by_its_key():
    assert "ratio = 'xxx" in error_of(ratio="x" * 10**6)
    assert len(error_of(ratio="x" * 10**6)) < 200
    assert "leaves = a int too large to show" in error_of(leaves=1 << 40_000)
    deep = []
    for _ in range(100_000):
        deep = [deep]
    assert "ratio = a list too large to show" in error_of(ratio=deep)


@pytest.mark.parametrize("address", ["h:0", "h:65535", "0.0.0.0:7000", "a.example:1", "höst:80"])
def test_address_is_host_and_port(address):
    host, port = address.split(":")
    assert split_address(check(Tree, {"listen": address}, "").listen) == (host, int(port))


def test_ipv6_address_has_brackets():
    assert split_address(check(Tree, {"listen": "[2001:db8::1]:7000"}, "").listen) == ("2001:db8::1", 7000)


@pytest.mark.parametrize(
    "address",
    ["", "h", "h:", ":1", "h:65536", "h:99999", "h:100000", "h:-1", "h:٣", "h h:1", "::1:7", "[::1]", "[h]:1", "h:1\n"],
)
def test_invalid_address_is_rejected(address):
    reject_address(address)


@pytest.mark.parametrize("host", ["a..b", "a" * 64, "a\0", "\x1bc", "\u202eh"])
def test_host_that_python_cannot_look_up_or_a_terminal_show_is_rejected(host):
    reject_address(f"{host}:1")


def reject_address(address):
    message = error_of(listen=address)
    assert f"listen = {address!r}: " in message
    assert message.endswith("Remedy: write it as host:port")


def test_error_has_the_first_cause_as_its_text_and_lists_the_other_mistakes_after_the_remedy():
    with pytest.raises(ConfigError) as caught:
        check(Tree, {"word": 1, "extra": 2}, "some.file")
    error = caught.value
    assert (error.code, error.text) == ("settings.invalid", "some.file: word = 1: it must be text in quotes")
    first, second = error.remedy.splitlines()
    assert first == "write a word"
    assert second.startswith("some.file: extra: ")
