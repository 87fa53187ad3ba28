"""The pages about tables quote what their commands print. Made-up tables stand in for the real ones."""

import os
import pty
import random
import re
import shlex
from pathlib import Path

import pytest

from p2pnode.testbed.testnet.testnet import free_ports
from tests.consortium import invitations
from tests.e2e.test_tutorials import commands
from tests.quotations import ROOT, assert_quoted

pytestmark = pytest.mark.long

SITES = ("cleveland", "hungarian", "switzerland", "va")

NETWORK_NAME = r"\b[a-z2-7]{5}-(…|[a-z2-7-]{23})"


@pytest.fixture(autouse=True)
def tables(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    chance = random.Random(0)
    for site in SITES:
        rows = []
        for row in range(400):
            ill, code = chance.randrange(2), chance.randint
            pressure, chol = (
                0 if (site, row) == ("va", 7) else round(chance.gauss(130, 20)),
                0 if row % 5 == 0 else code(200, 300),
            )
            peak = "?" if row % 7 == 0 else round(chance.uniform(0, 2) + ill, 1)
            slope, thal = ("?", "?") if site == "va" and row % 3 else (code(1, 2), code(6, 7))
            cells = (
                code(30, 60) + 9 * ill,
                code(0, 1),
                code(1, 4) if site != "hungarian" else 4 if row == 1 else code(1, 3),  # That patient is withheld.
                pressure,
                chol,
                code(0, 1),
                code(0, 1),
                code(90, 180),
            )
            rows.append(",".join(map(str, (*cells, code(0, 1), peak, slope, code(0, 3), thal, ill * code(1, 4)))))
        Path(f"processed.{site}.data").write_text("\n".join(rows) + "\n")


def typed(page, command):
    """Returns the arguments of the page's first such command."""
    line = next(line for line, _ in commands(ROOT / page) if line.startswith(f"p2pnode {command} "))
    line = line.replace("processed.*.data", " ".join(f"processed.{site}.data" for site in SITES))
    return shlex.split(line.partition(" > ")[0])[1:]


def test_founding(forks, tmp_path):
    random_parts = rf"(?<=ws://)[\w.:]+(/\S+)?|(?<=_)[a-z2-7]{{40,}}…?|{NETWORK_NAME}"
    keyboard, terminal = pty.openpty()
    with os.fdopen(keyboard, "wb", 0) as answers, os.fdopen(terminal), forks.within(tmp_path) as start:
        relay = start("relay", "relay", f"--listen=127.0.0.1:{free_ports(1)[0]}")
        url = relay.wait_for(r"(ws://\S+/\S+)\s")[1]
        founder = start(*(url if word.startswith("ws:") else word for word in typed("docs/operate/found.md", "invite")))
        joins = {site: ("join", text, f"--table=processed.{site}.data") for site, text in invitations(founder).items()}
        answers.write(b"y\ny\n")
        va = start(*joins.pop("va"), stdin=os.ttyname(terminal))
        for command in (*(start(*words, "--yes") for words in joins.values()), va, founder):
            command.ends()
    assert_quoted("docs/operate/found.md", "/JWYaz", relay.out, random_parts)
    assert_quoted("docs/operate/relays.md", "ws://", relay.out, random_parts)
    assert_quoted("docs/operate/found.md", "Send each site", founder.out + founder.err, random_parts)
    assert_quoted("docs/operate/found.md", "Do you agree?", va.err + va.out, rf"{random_parts}|(?<=N\]) y\b")


def test_training_and_use_of_the_model(call, warm, capsys):
    def output(*words):
        code, out, err = call(*words)
        assert code == 0, err
        return out + err

    _, schema, notes = call(*typed("docs/train/tables.md", "schema"))
    assert_quoted("docs/train/tables.md", "lies far", notes)
    schema = re.sub(r'(name = "(chol|trestbps)"\n)(indicator.*\n)?', r'\1missing = ["0"]\nindicator = true\n', schema)
    Path("heart.toml").write_text(re.sub(r'.*\nname = "ca"\n(.+\n)*', "", schema))

    # The fit ends by itself. `--steps` shortens the MLP that each site then trains for comparison.
    summary = output(*typed("docs/train/tables.md", "testnet"), "--stall=240", "--steps=24")
    assert_quoted("docs/train/tables.md", "worth joining", summary, r"(?m) (–.*|not measurably|yes) *$")
    verdicts = r"(?m) (–|\S+ to \S+) +(yes|no|–) *$|^cp = .* without .*"
    assert_quoted("docs/train/tables.md", "Adjusted odds", output("estimates", "runs/heart"), verdicts)

    shown = output("export", "runs/heart/node0", "heart.safetensors")
    assert re.search(r"converged in round (\d+) of", shown)[1] == re.search(r"in +\d+ of (\d+) rounds", shown)[1]
    shown += output("verify-model", "heart.safetensors", "--genesis=runs/heart/node0/genesis.json")
    assert_quoted("docs/train/use-the-model.md", "valid  ", shown, rf"{NETWORK_NAME}|(?<=enough:).*")
    assert_quoted("docs/reference/exports.md", "log-odds", output("coefficients", "heart.safetensors"))
    predict = typed("docs/train/tables.md", "predict")
    assert_quoted("docs/train/tables.md", "row,age", output(*predict))
    assert_quoted("docs/train/tables.md", "calibrating", output(*predict, "--calibrate=processed.va.data"))

    shown = output("export", "runs/heart/node0", "heart.onnx", "--format=onnx")
    assert_quoted("docs/train/use-the-model.md", "onnx  ", shown)
    exec(re.search(r"(?s)```python\n(.*?)```", (ROOT / "docs/train/use-the-model.md").read_text())[1], {})
    assert_quoted("docs/train/use-the-model.md", "[[", capsys.readouterr().out)


def test_survival(call, warm):
    """The fit takes four rounds. `--steps` shortens the MLP that each site then trains for comparison."""
    chance = random.Random(0)
    for site in range(4):
        patients = [(chance.choice(("no", "yes")), chance.randrange(30), int(row % 3 > 0)) for row in range(100)]
        rows = [f"{drug},{nodes},{chance.expovariate(1 + nodes) * 9000:.1f},{ill}" for drug, nodes, ill in patients]
        Path(f"{site}.csv").write_text("\n".join(["horTh,pnodes,time,cens", *rows]))
    _, out, err = call(*typed("docs/reference/survival-and-counts.md", "testnet"), "--steps=14", "--stall=240")
    assert_quoted(
        "docs/reference/survival-and-counts.md", "C-index", err + out, r"(?m)  (yes|no|–) *$|^horTh.* without .*"
    )
