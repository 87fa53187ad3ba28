import pytest

from p2pnode.cli.draft import inheritance
from p2pnode.cli.found import founding
from p2pnode.config.genesis import Genesis
from p2pnode.node.membership.founding.terms import changes
from tests.clinical_tables import survival

pytestmark = pytest.mark.long


TASK = """
import torch, p2pnode
x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
def own(): return torch.nn.Linear(4, 1)
task = p2pnode.task(own, (x, x[:, :1]), torch.nn.MSELoss())
def layers(): return torch.nn.Sequential(torch.nn.BatchNorm1d(4), own())
normed = p2pnode.task(layers, (x, x[:, :1]), torch.nn.MSELoss())
apart = p2pnode.task(layers, (x, x[:, :1]), torch.nn.MSELoss(), personal="0")
def scores(): return torch.nn.Linear(4, 3)
classes = p2pnode.task(scores, (x, x[:, :3].argmax(1)), torch.nn.CrossEntropyLoss(), shared=False)
"""


class Drafted(Exception):
    pass


@pytest.fixture
def init(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.py").write_text(TASK)

    def run(folder, *options, recipe="consensus", names="abc", f=0):
        places = [f"--address={name}=127.0.0.1:{7001 + number}" for number, name in enumerate(names)]
        code, _, err = call("init", folder, *places, f"--f={f}", f"--recipe={recipe}", *options)
        assert code == 0, err
        return Genesis.load(tmp_path / folder / "genesis.json")

    return run


@pytest.fixture
def propose(call, monkeypatch):
    def stop(_, terms, *__):
        raise Drafted(terms.draft)

    def run(*options):
        with pytest.raises(Drafted) as ended:
            pytest.fail(call("next", "propose", *options)[2])
        return ended.value.args[0]

    monkeypatch.setattr(founding, "stage_terms", stop)
    return run


@pytest.mark.parametrize(
    ("kept", "dropped"),
    [
        ("--keep-best", "--overlap"),
        ("--overlap", "--secure-aggregation --collusion=1 --rule=mean"),
        ("--secure-aggregation", "--balance --class-shares=equal"),
        ("--expel", "--keep-best --stop-after=3"),
        ("--keep-best", "--stop-after=3"),
        ("--certify", "--expel"),
        ("--clip=2", "--privacy=8 --delta=1e-6"),
        ("--proximal=0.1", "--clip=2"),
        ("--alpha=1", "--lr=0.3"),
        ("--task=own.py:task", "--standardize"),
    ],
)
def test_dropped_option_gives_the_network_that_never_had_it(init, propose, kept, dropped):
    present, without = init("with", kept, *dropped.split()), init("without", kept)
    assert changes(present, propose("with/a")) == []
    assert changes(present, without) != []
    assert changes(without, propose("with/a", "--no-" + dropped.split()[0].split("=")[0][2:])) == []


def test_option_that_cannot_be_dropped_is_refused(init, rejected):
    init("net", "--keep-best")
    assert "--clip is given, too" in rejected("next", "propose", "net/a", "--no-clip", "--clip=1")
    assert "give --score-every 0" in rejected("next", "propose", "net/a", "--no-score-every")
    assert "also without --keep-best" in rejected("next", "propose", "net/a", "--no-keep-best", "--stop-after=2")


@pytest.mark.parametrize(
    ("shares", "option", "then", "noted"),
    [
        ("9,1", "--seed=5", (9, 1), False),
        ("9,1", "--table=rows.csv", (9, 1), True),
        ("9,1", "--target=old", "agreed", False),
        ("equal", "--target=old", "equal", False),
    ],
)
def test_stated_shares_of_the_classes_stay_only_with_their_target(
    init, propose, monkeypatch, tmp_path, shares, option, then, noted
):
    rows = [f"{i / 7},{'yes' if i % 3 else 'no'},{'yes' if i % 2 else 'no'}" for i in range(90)]
    (tmp_path / "rows.csv").write_text("\n".join(["x,ill,old", *rows]))
    init("net", *["--table=rows.csv"] * 3, "--target=ill", "--balance", f"--class-shares={shares}")
    notes = []
    monkeypatch.setattr(inheritance, "print_notes", lambda *words: notes.append(words))
    assert (propose("net/a", option).training.class_shares, bool(notes)) == (then, noted)


@pytest.fixture
def tables(tmp_path):
    rows = [f"{i / 7},{i * 37 % 11 / 3},{'yes' if i % 3 else 'no'}" for i in range(200)]
    (tmp_path / "rows.csv").write_text("\n".join(["x,z,ill", *rows]))
    columns = ", ".join(f'{{ name = "{name}", centre = 9.0, scale = 9.0 }}' for name in "xz")
    target = '{ name = "ill", categories = ["no", "yes"] }'
    (tmp_path / "public.toml").write_text(f'statistics = "schema"\ntarget = {target}\ncolumns = [{columns}]')
    return [*["--table=rows.csv"] * 3, "--schema=public.toml"]


def test_next_private_experiment_keeps_the_scales_that_were_paid_for(init, propose, tables):
    present = init("net", *tables[:3], "--target=ill", "--privacy=3")
    assert present.training.data.scales_noise
    assert propose("net/a", "--privacy=5").training.data == present.training.data


@pytest.mark.parametrize(
    ("before", "option"),
    [
        ("--model=mlp", "--privacy=1"),
        ("--privacy=1", "--privacy=30"),
        ("--privacy=1", "--delta=1e-9"),
        ("--privacy=1", "--steps=70"),
        ("--privacy=1", "--model=mlp"),
        ("--privacy=1", "--site-samples=9000"),
    ],
)
def test_next_private_experiment_gets_the_schedule_of_a_new_network(init, propose, tables, before, option):
    present, new = init("old", *tables, before), init("new", *tables, before, option)
    assert present.training.lr != new.training.lr
    assert changes(new, propose("old/a", option)) == []


def test_next_experiment_keeps_a_private_schedule_only_with_privacy(init, propose, tables):
    present, plain = init("net", *tables, "--privacy=1", "--lr=0.123"), init("plain", *tables)
    assert changes(present, propose("net/a")) == []
    assert all(one.startswith("training.data") for one in changes(plain, propose("net/a", "--no-privacy")))


def test_next_experiment_gets_the_schedule_that_suits_its_kind_of_noise(init, propose, tables):
    options = *tables, "--secure-aggregation", "--privacy=2"
    own, shared = init("own", *options), init("shared", *options, "--shared-noise")
    assert changes(shared, propose("own/a", "--shared-noise", "--seed=0")) == []
    assert changes(own, propose("shared/a", "--no-shared-noise", "--seed=0")) == []
    assert changes(shared, propose("shared/a", "--seed=0")) == []
    assert not propose("shared/a", "--no-privacy").recipe.shared_noise


def test_schedule_of_a_cox_model_stays_with_it_and_no_other_model_inherits_it(init, propose):
    survival().to_csv("t.csv", index=False)
    cox = init("net", "--table=t.csv", "--target=died", "--time=months", "--no-newton")
    assert (cox.training.steps, cox.recipe.local_steps) == (300, 1)
    kept = propose("net/a", "--keep-best")
    assert (kept.training, kept.recipe) == (cox.training, cox.recipe)
    fresh, logistic = init("other", "--table=t.csv", "--target=died"), propose("net/a", "--target=died")
    assert (logistic.training, logistic.recipe) == (fresh.training, fresh.recipe)


def test_next_run_changes_between_newtons_method_and_gradient_descent_only_on_request(init, propose):
    survival().to_csv("t.csv", index=False)
    options = "--table=t.csv", "--target=died", "--time=months"
    newton, descent = init("net", *options), init("old", *options, "--no-newton")
    for home, option, like in (
        ("net/a", "--seed=1", newton),
        ("net/a", "--no-newton", descent),
        ("old/a", "--seed=1", descent),
        ("old/a", "--newton", newton),
    ):
        draft = propose(home, option)
        assert (draft.training, draft.recipe) == (like.training, like.recipe), (home, option)
    assert not propose("net/a", "--lr=0.1").training.newton
    assert propose("net/a", "--secure-aggregation").training.steps == 100
    init("short", *options, "--steps=12")
    assert propose("short/a", "--seed=1").training.steps == 12


OWN = "--task=own.py:task"


@pytest.mark.parametrize(
    ("options", "stated"),
    [
        ([OWN], True),
        ([OWN, "--no-gradient-weighting"], None),
        ([OWN, "--secure-aggregation"], None),
        ([OWN, "--privacy=8"], None),
        ([OWN, "--rule=nnm+median"], None),
        ([], None),
    ],
)
def test_new_network_weighs_by_gradients_where_that_can_help_and_reveals_nothing_hidden(init, options, stated):
    genesis = init("net", *options)
    assert genesis.recipe.gradient_weighting is stated
    assert ("gradient_weighting" in genesis.text) == bool(stated), "earlier releases refuse the key"


@pytest.mark.long
def test_sizes_of_tensors_leave_only_where_they_limit_an_attacker_and_never_against_a_choice(init, propose):
    for folder, options, f, stated in (
        ("on", [OWN], 1, True),
        ("off", [OWN, "--no-tensor-sizes"], 1, None),
        ("unweighted", [OWN, "--no-gradient-weighting"], 1, None),
        ("private", [OWN, "--privacy=8"], 1, None),
        ("trusting", [OWN], 0, None),
        ("sgd", [], 1, None),
    ):
        genesis = init(folder, "--secure-aggregation", *options, names="abcde", f=f)
        assert (genesis.recipe.tensor_sizes, "tensor_sizes" in genesis.text) == (stated, bool(stated)), folder
    for arguments, stated in (
        (["on/a"], True),
        (["on/a", "--privacy=8"], None),
        (["on/a", "--no-secure-aggregation"], None),
        (["off/a"], None),
        (["off/a", "--tensor-sizes"], True),
    ):
        assert propose(*arguments).recipe.tensor_sizes is stated, arguments


def test_next_experiment_keeps_a_choice_of_pooled_statistics_and_else_takes_the_default(init, propose):
    normed, trimmed = "--task=own.py:normed", "--recipe=trimmed"
    init("rounds", normed)
    assert init("on", normed, recipe="trimmed").certify
    assert not init("off", normed, "--no-certify", recipe="trimmed").certify
    assert not init("personal", "--task=own.py:apart", recipe="trimmed").certify
    for arguments, certifies in (
        (["on/a"], True),
        (["on/a", "--no-certify"], False),
        (["off/a"], False),
        (["personal/a", normed], True),
        (["rounds/a", trimmed], True),
    ):
        assert propose(*arguments).certify is certifies, arguments


def test_next_experiment_keeps_a_choice_of_gradient_weighting_and_else_takes_the_default(init, propose):
    init("on", OWN)
    init("off", OWN, "--no-gradient-weighting")
    init("median", OWN, "--rule=median", "--gradient-weighting")
    init("masked", OWN, "--secure-aggregation")
    for arguments, stated in (
        (["on/a"], True),
        (["on/a", "--no-gradient-weighting"], None),
        (["on/a", "--secure-aggregation"], None),
        (["off/a"], None),
        (["median/a"], True),
        (["median/a", "--privacy=8"], None),
        (["masked/a", "--no-secure-aggregation"], True),
        (["off/a", "--gradient-weighting"], True),
    ):
        assert propose(*arguments).recipe.gradient_weighting is stated, arguments


@pytest.mark.parametrize(
    ("before", "then", "cooldown"),
    [
        ((), ("--lr-decay-every=9",), 0),
        ((), ("--lr-decay-every=0",), 0.5),
        ((), ("--lr-decay-every=9", "--lr-cooldown=0.5"), 0.5),
        (("--lr-cooldown=0.3",), ("--lr-decay-every=9",), 0.3),
        (("--lr-cooldown=0.5", "--lr-decay-every=5"), ("--lr-decay-every=9",), 0.5),
    ],
)
def test_new_decay_replaces_only_the_default_cooldown(init, propose, before, then, cooldown):
    init("net", *before, recipe="trimmed")
    assert propose("net/a", *then).training.lr_cooldown == cooldown


def test_default_balance_gives_way_to_what_it_cannot_serve_and_a_refusal_of_it_stays(init, propose):
    assert init("on", "--task=own.py:classes", names="abcde", f=1).training.class_shares == "agreed"
    assert propose("on/a", "--steps=7").training.balance
    for option in ("--no-balance", "--privacy=8", "--secure-aggregation", "--recipe=trimmed", "--task=own.py:task"):
        training = propose("on/a", option).training
        assert (training.balance, training.class_shares) == (False, None), option
    assert not init("off", "--task=own.py:classes", "--no-balance", names="abcd", f=1).training.balance
    assert not propose("off/a", "--task=own.py:classes").training.balance
