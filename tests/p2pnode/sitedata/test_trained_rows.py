"""Whatever happens between a home's private runs, a node shares no score of a row that one of them trained on."""

import json
import random
from contextlib import closing

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.membership.network_creation import genesis_of
from p2pnode.node.rounds.scores.claims import decode
from p2pnode.node.runtime.build import build_node
from p2pnode.protocols.header import FLOAT32, Header, Slot
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.sitedata import trained_rows
from p2pnode.sitedata.tables.rows import load_table
from p2pnode.storage.signer import DurableSigner
from p2pnode.training.differential_privacy import private_gradients as privacy
from p2pnode.training.tasks.user_task import make_task
from tests.loopback import LogBook, found_network
from tests.raising import raises

pytestmark = pytest.mark.long


ROWS = 600
DRAW = np.random.default_rng(0)
EVERYONE = pd.DataFrame(
    {"row": np.arange(ROWS), "patient": np.arange(ROWS) // 2, "note": 0}
    | {name: DRAW.normal(size=ROWS).round(2) for name in "abc"}
    | {"ill": DRAW.choice(["n", "y"], ROWS)}
)
"""`row` is the truth by which the tests know a row."""


class Life:
    """The private runs of one home."""

    def __init__(self, folder):
        self.first, (self.home,) = found_network(folder, 1)
        self._settings, self.runs = self.home.config.read_text(encoding="utf-8"), 0

    def propose(self, **training):
        self.runs += 1
        training = {"steps": 50, "local_batch": 8, "momentum": 0.0, "lr": 0.1, "privacy": 8.0, **training}
        values = {"seed": self.runs, "f": 0, "recipe": {"name": "consensus"}, "score_every": 1, "training": training}
        self.genesis = genesis_of(values, [member.model_dump() for member in self.first.members])
        self.genesis.save(self.home.genesis)

    def propose_schema(self, names="abc", **schema):
        columns = [{"name": name, "centre": 0.0, "scale": 1000.0} for name in ("row", *names)]
        target = {"name": "ill", "categories": ["n", "y"]}
        self.propose(task="table", data={"statistics": "schema", "columns": columns, "target": target, **schema})

    def write(self, table, test=None):
        files = {"table": table} | ({} if test is None else {"test_table": test})
        for name, rows in files.items():
            rows.to_csv(self.home.path / f"{name}.csv", index=False)
        lines = "".join(f'{name} = "{name}.csv"\n' for name in files)
        self.home.config.write_text(f"{lines}compare = false\n{self._settings}", encoding="utf-8")

    def start(self, task=None):
        """Build the node, and sign one step. Returns whether its first payload has a score."""
        node = build_node(self.home, log := LogBook(), task=task)
        board, self.task = node.worker.scores, node.worker.trainer.task
        board.examine(Slot(0, TRAINING), node.worker.exchanged_model)
        shares = decode(board.trailer(Slot(0, TRAINING), trained=False)) is not None
        assert [one["code"] for one in log.of("scores kept")] == ["privacy.scores-kept"] * (not shares)
        self.notes = log.of("scores kept")
        node._signer.close()
        with closing(DurableSigner(NodeKey.load(self.home.key), self.home.journal, self.genesis.network)) as signer:
            signer.sign(Header(self.genesis.network, 0, Slot(0), FLOAT32, 1, bytes(32)).proposal())
            signer.flush()
        return shares

    def rows(self):
        """The training rows and the test rows of the last start."""
        return [set((part.tensors[0][:, 0] * 1000).round().tolist()) for part in (self.task.train, self.task.test)]

    def as_an_earlier_release_left_it(self):
        values = json.loads(self.home.privacy.read_bytes())
        del values["version"], values["rows"]
        self.home.privacy.write_text(json.dumps(values), encoding="utf-8")


@pytest.fixture
def life(tmp_path, monkeypatch):
    monkeypatch.setattr(privacy, "_noise_multiplier", lambda *_: 10.0)  # the search for it takes seconds
    return Life(tmp_path)


HARMLESS = ("columns", "add", "sort", "reorder", "smaller")
OTHERS = ("larger", "group", "edit", "new column", "remove", "test table", "one table")


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(one, marks=pytest.mark.nightly) for one in range(4, 12))])
def test_shared_score_is_never_of_a_row_that_a_run_trained_on(life, seed):
    draw, table, test, schema, trained, harmless = random.Random(seed), EVERYONE[:200], None, {}, set(), True
    for number in range(7):
        life.write(table, test)
        life.propose_schema(**schema)
        shares = life.start()
        trained |= life.rows()[0]
        assert not (shares and trained & life.rows()[1])
        assert shares or not harmless
        event = draw.choice(HARMLESS if number < seed % 4 else HARMLESS + OTHERS)
        harmless &= event in HARMLESS
        match event:
            case "columns":
                schema["names"] = draw.sample("abc", draw.randint(0, 3))
            case "add":
                table = pd.concat([table, EVERYONE[200 + 40 * number :][:40]])
            case "sort":
                table = table.sample(frac=1, random_state=number)
            case "reorder":
                table = table[table.columns[::-1]]
            case "smaller" | "larger":
                schema["test_share"] = schema.get("test_share", 0.25) * (0.8 if event == "smaller" else 1.2)
            case "group":
                schema["group"] = None if schema.get("group") else "patient"
            case "edit":
                table = table.assign(note=table["note"] + (table["row"] % 9 == number))
            case "new column":
                table = table.assign(**{f"more{number}": 1})
            case "remove":
                table = table[20:]
            case "test table":
                test = EVERYONE[draw.choice([190, 500]) :][:30].drop(columns=draw.choice([[], ["note"]]))
            case "one table":
                test = None


@pytest.mark.parametrize(
    ("table", "test", "schema", "shares"),
    [
        (EVERYONE[:300], None, {"names": "ca"}, True),
        (EVERYONE[20:200], None, {}, True),
        (EVERYONE[:200], EVERYONE[500:], {"test_share": 0.5}, True),
        (EVERYONE[:200], None, {"test_share": 0.5}, False),
        (EVERYONE[:200], None, {"group": "patient"}, False),
        (EVERYONE[:200].assign(note=1), None, {}, False),
        (EVERYONE[:200], EVERYONE[190:220].drop(columns="note"), {}, False),
        (EVERYONE[100:200], EVERYONE[:100], {}, False),
        (EVERYONE[100:200], EVERYONE[:100].drop(columns="note"), {}, False),
    ],
)
def test_second_run_shares_scores_only_if_the_home_is_sure_and_a_restart_changes_nothing(
    life, table, test, schema, shares
):
    life.write(EVERYONE[:200])
    life.propose_schema()
    assert life.start()
    life.write(table, test)
    life.propose_schema(**schema)
    assert [life.start(), life.start()] == [shares] * 2


@pytest.mark.parametrize("then", ["resumes", "resumes with other rows", "next run"])
def test_home_of_an_earlier_release_keeps_its_split(life, then):
    life.write(EVERYONE[:200])
    life.propose_schema()
    life.home.privacy.write_text("{}", encoding="utf-8")
    life.start()
    life.as_an_earlier_release_left_it()
    config, schema = NodeConfig.load(life.home.config), life.genesis.training.data
    tested = set(load_table(schema, life.home.path / config.table, None, None, by_schema=True).test[:, 0])
    if then == "resumes with other rows":
        life.home.data.unlink()
    if then != "next run":
        assert [life.start(), life.start()] == [then == "resumes"] * 2
        assert life.rows()[1] == tested
    life.propose_schema()
    assert life.start() == (then == "resumes")
    assert life.rows()[1] == tested
    life.propose_schema(names="ab")
    assert not life.start()


@pytest.mark.parametrize("has_record", [True, False])
def test_home_knows_its_rows_in_a_file_saved_anew_and_names_a_reading_that_hides_them(life, has_record):
    table, file = EVERYONE[:200].assign(note="Muñoz"), life.home.path / "table.csv"
    life.write(table)
    life.propose_schema()
    assert life.start()
    first, values = life.rows(), json.loads(life.home.privacy.read_bytes())
    assert values["rows"].pop("reading") == {"encoding": "utf-8", "delimiter": ",", "rows above the data": 1}
    if not has_record:
        life.home.privacy.write_text(json.dumps(values | {"version": 3}), encoding="utf-8")
    table.to_csv(file, index=False, sep=";", decimal=",", encoding="cp1252")
    life.propose_schema()
    assert life.start()
    assert life.rows() == first
    life.home.config.write_text('encoding = "cp1251"\n' + life.home.config.read_text(encoding="utf-8"), "utf-8")
    life.propose_schema()
    for _ in range(2):
        assert not life.start()
        assert "those runs read it with encoding 'cp1252'" in str(life.notes)


class Listed(torch.utils.data.Dataset):
    def __init__(self, tensors):
        self.samples = list(zip(*tensors, strict=True))

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        return self.samples[index]


@pytest.mark.parametrize(("form", "shares"), [(tuple, [True, True, True, False]), (Listed, [True, True, False, False])])
def test_own_code_that_splits_anew_shares_no_scores(life, form, shares):
    x = torch.tensor(EVERYONE[["a", "b", "c"]].to_numpy(), dtype=torch.float32)

    def task(train, test):
        data, tests = (form((x[part, :2].clone(), x[part, 2:].clone())) for part in (train, test))
        return make_task(
            "own", lambda: nn.Linear(2, 1), data, nn.MSELoss(), test=tests, metric=lambda a, b: -(a - b).abs().mean()
        )

    same, other = (slice(100), slice(100, 150)), (slice(50, 150), slice(50))
    found = []
    for is_new, parts in ((True, same), (False, same), (True, same), (True, other)):
        if is_new:
            life.propose(task="own")
        found.append(life.start(task(*parts)))
    assert found == shares


def test_home_with_too_many_rows_to_remember_shares_scores_only_in_its_first_run(life, monkeypatch):
    monkeypatch.setattr(trained_rows, "_MARKS_MAX", 100)
    life.write(EVERYONE[:200])
    life.propose_schema()
    assert [life.start(), life.start()] == [True, True]
    life.propose_schema()
    assert not life.start()


@pytest.mark.parametrize(
    ("rows", "code"),
    [
        ([], "home.damaged-trained-rows"),
        ({"trained": "AAAA"}, "settings.invalid"),
        ({"unseen": "?"}, "settings.invalid"),
    ],
)
def test_damaged_record_is_refused(life, rows, code):
    life.home.privacy.write_text(json.dumps({"version": 2, "rows": rows}), encoding="utf-8")
    with raises(code, match=r"privacy\.json"):
        trained_rows.read_privacy(life.home)
