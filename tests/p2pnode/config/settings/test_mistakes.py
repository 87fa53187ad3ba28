"""An error in a TOML file names the file, the line or the key, and a remedy. It repeats no secret."""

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
def test_each_slip_in_each_line_is_located(kind, read):
    lines, wrong, refused = FILES[kind].splitlines(), [], 0
    for index, line in enumerate(lines):
        for typed in sorted({re.sub(*slip, line) for slip in SLIPS} - {line}):
            if isinstance(error := read(kind, "\n".join([*lines[:index], typed, *lines[index + 1 :]])), ConfigError):
                refused += 1
                # The parser notices a missing comma or bracket only in what follows.
                places = [f"line {index + 1},", f"line {index + 2},", "end of document"]
                if error.code != "file.not-toml":
                    places = re.findall(r"[a-z_]+", typed)[:2]
                if "file.toml: " not in error.text or not error.remedy or not any(one in str(error) for one in places):
                    wrong.append(f"{typed}: {error}")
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
        ("schema", "zero = [0]", "columns.1.zero.0 = 0: it must be text in quotes (in 'chol')"),
        ("schema", "test_share = 0.2", "move it to the top of the file"),
        ("schema", "above = 1", "only the target"),
        ("schema", "centre = 1", 'need statistics = "schema"'),
        ("schema", "[[columns]]", "columns.2.name: it is missing"),
        ("node", "threads = 3", "(at line 9, column 12)). Remedy: write each key once"),
        ("node", "f_min\u00a0= 1", "(at line 9, column 6)). Remedy: write each key once, as key = value, with plain"),
        ("node", 'version = "1"', "version: it must be the number of the file's format"),
        ("node", "f_min = -1", "f_min: it must be at least 0"),
        ("node", 'script = "python train.py"', "script: it must be a list in square brackets. Remedy: write a list"),
        ("node", r'data_dir = "C:\Users\me"', r"'C:\path'"),
        ("node", 'relay_key = "k.pem"', "needs relay_certificate"),
        ("node", "max_epsilon = 3.0", "max_epsilon: there is no such setting. Remedy: remove it, or write epsilon_max"),
        ("experiment", 'rule = "medain"', "did you mean 'median'?"),
        ("experiment", 'attack = "alei"', "did you mean 'alie'?"),
        ("experiment", "options.outer_lr = 0.5", "[conflict.outer-lr.rounds]"),
        ("experiment", "f = 2", 'write recipe = "consensus"'),
        ("experiment", "options = 1", "must be a table"),
        ("faults", "force = 1", "perturbation.0.force: there is no such setting"),
        ("faults", "megabits = 1", "only kind slow"),
    ],
)
def test_added_line_is_refused_with_its_file_and_cause(kind, line, words, read):
    message = str(read(kind, FILES[kind] + line))
    assert "file.toml: " in message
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


EXPERIMENT = 'name = "e"\n'


@pytest.mark.parametrize("key", ["nodes", "seed"])
def test_list_in_the_base_of_an_experiment_is_sent_to_the_grid(key, read):
    error = read("experiment", f"{EXPERIMENT}[base]\n{key} = [5, 7]")
    assert f"{key} = '[5, 7]'" in error.text
    assert "move a list to [grid]" in error.remedy


@pytest.mark.parametrize("entry", ['[grid]\nrule = ["{}:f"]', '[base]\ntask = "{}:f"'])
def test_failing_code_runs_once_and_keeps_its_frames(entry, read, tmp_path, capsys):
    (code := tmp_path / "failing.py").write_text('print("ran")\nraise RuntimeError')
    error = read("experiment", EXPERIMENT + entry.format(code))
    assert capsys.readouterr().out == "ran\n"
    assert "raise RuntimeError" in "".join(traceback.format_exception(error))
