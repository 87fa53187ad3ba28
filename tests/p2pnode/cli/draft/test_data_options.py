import pytest

from p2pnode.cli.draft import data_options
from p2pnode.cli.draft.data_options import Data
from p2pnode.cli.draft.drafting import draft_network
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.settings.table import choose
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.membership.network_creation import genesis_of
from p2pnode.node.runtime.private_run import pay_for_scales, private_sums
from p2pnode.node.runtime.task_setup import build_trainer, site_task
from p2pnode.sitedata.privacy_record import read_privacy
from p2pnode.sitedata.tables.schedule import without_noise
from p2pnode.training.differential_privacy.accountant import Spending

pytestmark = pytest.mark.long


PLACES = ["--address=a=127.0.0.1:7001", "--address=b=127.0.0.1:7002"]


@pytest.fixture
def private(call, tmp_path, monkeypatch):
    """Creates a private network in which b has a tenth of a's rows."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(data_options, "token_bytes", bytes)
    for name, count in ("a", 400), ("b", 40):
        rows = [f"{50 + i * 7 % 40 + i / 1000},{i % 13 / 3},{'yes' if i % 3 else 'no'}" for i in range(count)]
        (tmp_path / f"{name}.csv").write_text("\n".join(["age,dose,ill", *rows]))
    code, _, err = call("init", "net", *PLACES, "--table=a.csv", "--table=b.csv", "--target=ill", "--privacy=1")
    assert code == 0, err


def site(tmp_path, name):
    home = Home(tmp_path / "net" / name)
    return home, Genesis.load(home.genesis), NodeConfig.load(home.config)


@pytest.mark.usefixtures("private")
def test_private_tables_get_noisy_statistics_that_each_ledger_pays_once(tmp_path):
    training = site(tmp_path, "a")[1].training
    assert not training.opens
    assert training.data.columns[0].centre == pytest.approx(70, abs=20)
    assert all(one.indicator and not one.codes for one in training.data.columns)
    home, genesis, _ = site(tmp_path, "b")
    paid = (Spending(1.0, training.data.scales_noise, 1),)
    for seed in 0, 1:
        sums = private_sums(home, genesis.model_copy(update={"seed": seed}), NodeKey.load(home.key), {}, 50, 200)
        assert sums.budget.before == paid
        assert 0.5 < sums.spent < sums.budget.spent(10**6) <= 1


@pytest.mark.usefixtures("private")
def test_founder_repeats_its_scales_and_pays_for_each_offer_of_other_ones(tmp_path):
    home, genesis, _ = site(tmp_path, "a")
    key, data = NodeKey.load(home.key), Data(target="ill", table=[tmp_path / "a.csv"])
    for privacy in 3.0, 3.0, 4.0:
        values = draft_network(choose(privacy=privacy), 0, data, sites=2, key=key).values
        pay_for_scales(home, genesis_of(values, [member.model_dump() for member in genesis.members]))
    assert len(read_privacy(home)[0].scales) == 2


def test_no_cell_of_one_row_shows_in_an_inferred_private_schema(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows, found = [f"{50 + i * 7 % 40 + i / 1000},{('female', 'male')[i % 2]},{i % 3 % 2}" for i in range(400)], []
    for at, row in enumerate(["60,male,1", ",MALE,1", "60,rare,1", "-999,male,1", "refused,male,1", "60,x,1"]):
        (tmp_path / "a.csv").write_text("\n".join(["age,sex,ill", row, *rows]))
        code, _, err = call("init", f"net{at}", PLACES[0], "--table=a.csv", "--target=ill", "--privacy=3")
        assert ("give it as --schema" in err) == bool(code) == (at > 2), err
        if not code:
            schema = Genesis.load(Home(tmp_path / f"net{at}" / "a").genesis).training.data
            found.append([one.model_dump() | {"centre": 0, "scale": 0} for one in schema.row_columns])
    assert found[0] == found[1] == found[2]


def test_table_that_is_too_small_for_noisy_scales_is_refused(rejected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(data_options, "token_bytes", bytes)
    (tmp_path / "a.csv").write_text("age,ill\n" + "".join(f"{50 + i * 7 % 40}.5,{i % 2}\n" for i in range(20)))
    assert "hides the few numbers" in rejected("init", "net", *PLACES, "--table=a.csv", "--target=ill", "--privacy=0.1")


@pytest.mark.usefixtures("private")
def test_private_schema_without_statistics_needs_a_table(call, rejected, tmp_path):
    (tmp_path / "schema.toml").write_text(call("schema", "a.csv", "--target=ill")[1])
    assert "add --table" in rejected("init", "other", *PLACES, "--schema=schema.toml", "--privacy=1")


@pytest.mark.usefixtures("private")
def test_site_far_from_the_statistics_of_a_private_schema_gets_a_note(tmp_path):
    home, genesis, config = site(tmp_path, "b")
    assert not any("far from the schema" in note for note in site_task(home, genesis, config).site.notes)
    (home.path / config.table).write_text("age,dose,ill\n" + "".join(f"{900 + i},2,yes\n" for i in range(40)))
    assert any("'age' lie far from the schema" in note for note in site_task(home, genesis, config).site.notes)


@pytest.mark.parametrize("pads", [True, False])
@pytest.mark.usefixtures("private")
def test_small_site_divides_by_the_common_batch_only_if_the_genesis_says_so(tmp_path, pads):
    home, genesis, config = site(tmp_path, "b")
    assert genesis.training.pad_batch
    genesis = genesis.model_copy(update={"training": genesis.training.model_copy(update={"pad_batch": pads})})
    asked = []
    build_trainer(home, genesis, config, 1, private=lambda *sizes: asked.append(sizes))
    [(batch, rows)] = asked
    assert rows < 40 < genesis.training.local_batch
    assert batch == (genesis.training.local_batch if pads else rows)


@pytest.mark.usefixtures("private")
def test_baselines_train_as_long_as_without_privacy(tmp_path):
    training = without_noise(site(tmp_path, "a")[1]).training
    assert (training.steps, training.lr, training.lr_cooldown, training.clip_samples) == (600, 0.1, 0, None)
