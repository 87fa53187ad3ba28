import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.runtime.task_setup import build_trainer, site_task
from p2pnode.sitedata.tables.schedule import without_noise

pytestmark = pytest.mark.long


PLACES = ["--address=a=127.0.0.1:7001", "--address=b=127.0.0.1:7002"]


@pytest.fixture
def private(call, tmp_path, monkeypatch):
    """Creates a private network in which b has a tenth of a's rows. Returns what it printed."""
    monkeypatch.chdir(tmp_path)
    for name, count in ("a", 400), ("b", 40):
        rows = [f"{50 + i * 7 % 40 + i / 1000},{i % 13 / 3},{'yes' if i % 3 else 'no'}" for i in range(count)]
        (tmp_path / f"{name}.csv").write_text("\n".join(["age,dose,ill", *rows]))
    code, _, err = call("init", "net", *PLACES, "--table=a.csv", "--table=b.csv", "--target=ill", "--privacy=1")
    assert code == 0, err
    return err


def site(tmp_path, name):
    home = Home(tmp_path / "net" / name)
    return home, Genesis.load(home.genesis), NodeConfig.load(home.config)


def test_private_tables_get_rounded_statistics_and_no_site_sends_any(private, tmp_path):
    training = site(tmp_path, "a")[1].training
    assert "[privacy.schema]" in private
    assert not training.opens
    assert [(one.centre, one.scale) for one in training.data.columns] == [(70, 10), (2, 1.5)]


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
