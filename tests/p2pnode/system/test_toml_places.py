"""The places of a TOML text agree with what `tomllib` reads, and a quoted line is short and safe."""

import random
import tomllib
from itertools import count

from p2pnode.system.toml_places import places, quoted

SCALARS = (
    *("1", "-1.5e3", "true", "1979-05-27 07:32:00", '""', '"a # [b], = {"', r'"\"\\"', r"'\'", '"ü\u2028"'),
    *('"""\n[a]\nb = "1"""""', "'''\n# '' '''"),
)


def random_text(chance):
    numbers = count()

    def key():
        forms = chance.choices(("k{}", "{}", '"a.]={}"', "'#{}'"), k=chance.randint(1, 2))
        return chance.choice((".", " . ")).join(form.format(next(numbers)) for form in forms)

    def value(depth):
        kind, size = chance.randrange(4 if depth else 2), range(chance.randrange(4))
        if kind == 2:
            return "[" + "".join(value(depth - 1) + chance.choice((",", " , # it's ]\n")) for _ in size) + "]"
        if kind == 3:
            return "{" + ", ".join(f"{key()} = {value(depth - 1)}" for _ in size) + "}"
        return chance.choice(SCALARS)

    def entries():
        return "".join(f"\t{key()}={value(2)}" + chance.choice(("\n", ' # "\n\n')) for _ in range(chance.randrange(3)))

    headers = ["[[a]]", *chance.choices(("[[ a ]]", "[[a.b]]", "[a.{}]", "[ {} ]"), k=4)]
    return entries() + "".join(f"{header.format(key())}\n{entries()}" for header in headers)


def values_in(value, key=()):
    for part, inner in value.items() if isinstance(value, dict) else enumerate(value):
        yield (*key, part), inner
        if isinstance(inner, dict | list):
            yield from values_in(inner, (*key, part))


def check_places(text):
    values, found = dict(values_in(tomllib.loads(text))), places(text)
    assert found.keys() == values.keys()
    for key, value in values.items():
        if not isinstance(value, dict | list):
            assert repr(tomllib.loads(f"v = {text[found[key].value]}")["v"]) == repr(value)


def test_every_value_is_found_where_it_was_typed():
    for seed in range(150):
        check_places(random_text(random.Random(seed)))


def test_long_line_is_quoted_around_the_position():
    text = f"a = [{'1, ' * 500}wrong, {'2, ' * 500}]"
    shown = quoted(text, text.index("wrong"))
    assert "1, wrong, 2" in shown
    assert len(shown) < 170
