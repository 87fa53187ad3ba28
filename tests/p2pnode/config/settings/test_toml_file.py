"""An error in a TOML file quotes the line as it was typed, and its advice gives the file that was meant."""

import random
import re
import traceback

import pytest

from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.sitedata.schema_file import load_schema
from p2pnode.testbed.experiments import grid
from p2pnode.testbed.testnet.perturbations import Perturbations
from tests.p2pnode.testbed.testnet.test_perturbations import NET

FILES = {
    "node": """name = "a"
listen = "127.0.0.1:7000"
table = "my rows.csv"  # it's “ours”
decimal = "comma"
require_secure_aggregation = true
epsilon_max = 0.5
threads = 2
readable_columns = ["age", "Größe"]
""",
    "schema": """version = 2
model = "linear"
[target]
name = "ill"
categories = [
  "no",
  "yes",
]
[[columns]]
name = "sex"
categories = ["female", "male"]
aliases = { f = "female" }

[[columns]]
name = "chol"
missing = ["0", "-999"]
indicator = true
""",
    "experiment": """name = "e"
[base]
nodes = 5
options.local_steps = 2
[grid]
local_batch = [8, 16]
seed = [1]
[[also]]
nodes = 6
[reference]
recipe = "trimmed"
nodes = 7
""",
    "faults": """recover_s = 2.5
[[perturbation]]
kind = "pause"
nodes = ["node0"]
at_step = 10
for_s = 1
""",
}

READERS = {
    "node": NodeConfig.load,
    "schema": load_schema,
    "experiment": grid.read,
    "faults": lambda path: Perturbations.load(path, NET),
}

SLIPS = [
    *(("true", word) for word in ("True", "TRUE", "yes", '"true"', "1")),
    *((r'"(.*?)"', form) for form in (r"\1", r"“\1”", r"„\1“", r"‘\1’", r'"\1”')),
    *((r"^(\S+) = ", rf"\1{sign}") for sign in ("\u00a0= ", " =\u202f", "\u200b = ", ": ", " == ", " ")),
    *((r"= ([\d.]+)$", form) for form in (r'= "\1"', r"= “\1”", r"= [\1]", r"= \1,", r"= \1;")),
    (r"(?<=\d)\.(?=5)", ","),
    (r'\[("\w+"|\d)\]', r"\1"),
    (r"= \[(.+)\]", r"= (\1)"),
    (r"= \[(.+)\]", r"= \1"),
    (r"(?<=.)\]$", ""),
    (r'"$', ""),
    (r'(?<=["\d]),', ""),
    (r"^(\w{4})\w(\w* =)", r"\1\2"),
    (r"^([a-z]+)_", r"\1-"),
    (r"options\.", ""),
    ("seed", "seeds"),
    (r'"(comma|linear|pause)"', lambda found: found[0].title()),
    (r"\[(\[perturbation\])\]", r"\1"),
    (r"\[(target|base)\]", r"[[\1]]"),
]

LIBRARY_WORDS = re.compile(r"(?i)input should|extra inputs|field required|valid (str|int|dict|tuple)|function-|pattern")


@pytest.fixture
def read(tmp_path):
    """Returns what the reader of a kind of file makes of a text, or its error."""

    def outcome(kind, text):
        (path := tmp_path / "file.toml").write_text(text, encoding="utf-8")
        try:
            return READERS[kind](path)
        except ConfigError as error:
            return error

    return outcome


@pytest.mark.parametrize("kind", FILES)
def test_advice_for_each_slip_in_each_line_restores_the_file(kind, read):
    lines, meant, wrong, refused = FILES[kind].splitlines(), read(kind, FILES[kind]), [], 0
    for index, line in enumerate(lines):
        for typed in sorted({re.sub(*slip, line) for slip in SLIPS} - {line}):
            if isinstance(error := read(kind, "\n".join([*lines[:index], typed, *lines[index + 1 :]])), ConfigError):
                refused += 1
                advised = "\n".join(
                    [*lines[:index], error.remedy.removeprefix("write ").strip("`"), *lines[index + 1 :]]
                )
                is_cited = f"line {index + 1}" in error.text and f"`{typed.strip(' ')}`" in error.text
                if not is_cited or read(kind, advised) != meant:
                    wrong.append(str(error))
    assert not wrong, "\n".join(wrong)
    assert refused > 50


@pytest.mark.parametrize("kind", FILES)
def test_any_damage_gets_a_printable_message_in_plain_words(kind, read):
    chance = random.Random(kind)
    for _ in range(100):
        text = FILES[kind]
        for _ in range(chance.randint(1, 3)):
            at = chance.randrange(len(text))
            text = (
                text[:at]
                + chance.choice([*"[]{}\"'=,.#\n\\-0x \x1b\x9b\u202e“", ""])
                + text[at + chance.randrange(3) :]
            )
        if isinstance(error := read(kind, text), ConfigError):
            assert error.remedy, text
            assert str(error).replace("\n", "").isprintable(), text
            assert not LIBRARY_WORDS.search(str(error)), text


@pytest.mark.parametrize(
    ("kind", "line", "words"),
    [
        ("schema", "zero = [0]", 'in "chol": `zero = [0]`: each item must be text in quotes'),
        ("schema", "test_share = 0.2", "move it to the top of the file"),
        ("schema", "above = 1", "only the target"),
        ("schema", "centre = 1", 'need statistics = "schema"'),
        ("schema", "[[columns]]", "the key `name` is missing"),
        ("node", "threads = 3", "has this key twice"),
        ("node", "f_min\u00a0= 1", "the non-breaking space in column 6"),
        ("node", "script = python train.py", "write a list of words"),
        ("node", "delta_max = 10^-6", "such as 0.2 or 1e-6"),
        ("node", "f_min = -1", "write at least 0"),
        ("node", "ban_s = 1,000", "must be a number"),
        ("node", 'script = "python train.py"', "write a list of words"),
        ("node", r'data_dir = "C:\Users\me"', r"write `data_dir = 'C:\Users\me'`"),
        ("node", 'relay_key = "k.pem"', "needs relay_certificate"),
        ("experiment", 'rule = "medain"', "did you mean 'median'?"),
        ("experiment", 'attack = "alei"', "did you mean 'alie'?"),
        ("experiment", "options.overlap = true", "[conflict.overlap.rounds]"),
        ("experiment", "f = 2", 'write recipe = "consensus"'),
        ("experiment", "options = 1", "must be a table"),
        ("faults", "force = 1", "a known key: kind, nodes"),
        ("faults", "megabits = 1", "only kind slow"),
    ],
)
def test_added_line_is_quoted_with_its_cause(kind, line, words, read):
    message = str(read(kind, FILES[kind] + line))
    assert f"line {len(FILES[kind].splitlines()) + 1}" in message
    assert f"`{line}`" in message
    assert words in message


@pytest.mark.parametrize(
    "line",
    [
        'passphrase = "sesame"',
        "HF_TOKEN=sesame",
        'relay = "wss://relay.example.org/sesame"',
        "proxy = http://me:sesame@example.org",
        'invitation = "p2pnode1_a_sesame"',
        'script = ["train", "--api-key",\n  "sesame", 3]',
        "f_min = True  # password: sesame",
        "relay_key = MC4CAQAwBQYDK2VwBCIEIsesame7",
    ],
)
def test_no_secret_is_repeated(line, read):
    for text in (FILES["node"] + line, line, "open sesame", "sesame=="):
        assert "sesame" not in "".join(traceback.format_exception(read("node", text)))


def test_fence_of_markdown_is_not_made_into_a_value(read):
    assert read("node", f"```toml\n{FILES['node']}```").remedy.endswith("remove the line")


NODE, EXPERIMENT = 'name = "a"\nlisten = "127.0.0.1:7000"\n', 'name = "e"\n'


@pytest.mark.parametrize(
    ("kind", "text", "words"),
    [
        ("experiment", EXPERIMENT + "[grid]\nlr=[\n0.1,\n-1]", "line 5: `-1]`"),
        ("experiment", EXPERIMENT + '[grid]\nschedule=[\n"x",\n"random"]', 'line 4: `"x",`'),
        ("experiment", EXPERIMENT + "[base]\nnodes = [5, 7]", "move the line to [grid]"),
        ("experiment", EXPERIMENT + "[base]\nseed = [5, 7]", "move the line to [grid]"),
        ("experiment", EXPERIMENT + "[grid]\nrule = [\nmedian,\nphocas,\nkrum,\n]", 'write `"median",`'),
        ("experiment", EXPERIMENT + "[grid]\nlr = [\n0.1\n0.2\n0.3\n]", "write `0.1,`"),
        ("node", NODE + "threads = two\nrelay = yes", "must be a whole number"),
        ("node", NODE + "relay = yes\nthreads = two", "write `relay = true`"),
        ("node", NODE + "max_epsilon = 3.0", "write `epsilon_max = 3.0`"),
        ("node", NODE + "delta_max = 1e-6", "needs epsilon_max. Remedy: add"),
    ],
)
def test_message_leads_to_the_mistake(kind, text, words, read):
    assert words in str(read(kind, text))


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("experiment", "name = 1\n[base]\nnodes = two"),
        ("node", NODE + "script = [python train.py]"),
        ("node", NODE + "data_dir = /data/secret/x"),
        ("node", NODE + 'readable_columns = ["secretion","token_count", 5]'),
    ],
)
def test_line_that_is_unchecked_doubtful_or_cut_is_not_advised(kind, text, read):
    assert not read(kind, text).remedy.startswith("write `")


@pytest.mark.parametrize("entry", ['[grid]\nrule = ["{}:f"]', '[base]\ntask = "{}:f"'])
def test_failing_code_runs_once_and_keeps_its_frames(entry, read, tmp_path, capsys):
    (code := tmp_path / "failing.py").write_text('print("ran")\nraise RuntimeError')
    error = read("experiment", EXPERIMENT + entry.format(code))
    assert capsys.readouterr().out == "ran\n"
    assert "raise RuntimeError" in "".join(traceback.format_exception(error))
