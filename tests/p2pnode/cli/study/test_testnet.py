import json
import signal

import pytest

from p2pnode.cli.study import testnet


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "wanted"),
    [
        (["--nodes", 8, "--byzantine", 2], ["n ≥ 4f+1", "n=8 tolerates f=1", "n ≥ 9", "choose f=1"]),
        (["--recipe", "dsgd", "--f", 1], ["f = 1", "mean", "choose f=0"]),
        (["--nodes", 3, "--byzantine", 3], ["--byzantine 3", "must be honest", "choose 2 or fewer"]),
        (["--attack", "sing-flip"], ["attack = 'sing-flip'", "did you mean 'sign-flip'?", "alie"]),
        (["--rule", "medain"], ["medain", "median"]),
        (["--task", "imagenet"], ["task = 'imagenet'", "digits, mnist, mnist-mlp, fashion-mnist"]),
        (["--task", "mnist"], ["data-dir is missing", "train-images-idx3-ubyte.gz"]),
        (["--task", "mnist", "--data-dir", "none"], ["--data-dir none: no such folder", "train-images-idx3-ubyte.gz"]),
        (["--recipe", "ipg"], ["a pre-conditioner of 4,810 parameters", "the last layer alone"]),
        (["--recipe", "ipg", "--task", "regression", "--privacy", 4], ["would still show each sample"]),
        (["--wire", "float8"], ["recipe.wire = 'float8'", "choose one of float32, bfloat16, float16, int8"]),
        (["--seed", -1], ["seed = '-1'", "at least 0"]),
        (["--engine", "virtual"], ["--engine virtual", "choose one of processes, netns, containers"]),
        (["--link-mbit", 10], ["--link-mbit 10.0: not with --engine processes", "--engine netns"]),
        (["--link-delay", 20, "--engine", "containers"], ["--link-delay 20.0", "--engine netns"]),
        (["--image", "p2pnode"], ["--image p2pnode", "add --engine containers"]),
        (["--perturb", "none.toml"], ["none.toml", "No such file", "name a file, or random"]),
        (["--perturb", "random=0"], ["--perturb random=0: no number of faults", "random=20"]),
        (["--perturb", "random", "--recipe", "consensus", "--stop-after", 3], ["--stop-after may end the network"]),
        (["--task", "regression", "--nodes", 6, "--poisoned-share", 0.1], ["--poisoned-share 0.1: poisons need"]),
        (["--task", "regression", "--nodes", 6, "--attack", "poison"], ["--attack poison: poisons need classes"]),
        (["--attack", "false-alarms"], ["attack = 'false-alarms'", "--leave-one-out"]),
        (["--attack", "backdoor,backdoor-blend"], ["backdoor has another trigger", "choose one"]),
        (["--perturb-seed", 3], ["--perturb-seed 3: no random faults", "add --perturb random"]),
    ],
)
def test_invalid_testnet_is_rejected_before_it_starts(rejected, no_sockets, monkeypatch, tmp_path, arguments, wanted):
    monkeypatch.chdir(tmp_path)
    err = rejected("testnet", *arguments)
    for part in wanted:
        assert part in err
    assert list(tmp_path.iterdir()) == []


def test_more_byzantine_nodes_than_tolerated_are_allowed_with_a_note(call, no_sockets, monkeypatch):
    monkeypatch.setattr(testnet, "_run", lambda plan, *_, quiet, page: {"f": plan.values["f"], "n": plan.nodes})
    code, out, err = call("testnet", "--recipe", "dsgd", "--attack", "sign-flip", "--json")
    assert (code, json.loads(out)) == (0, {"f": 0, "n": 7})
    assert "1 Byzantine, but the recipe tolerates 0" in err


@pytest.mark.parametrize("byzantine", [0, 1])
def test_attack_without_an_attacker_gets_a_note(call, no_sockets, monkeypatch, byzantine):
    monkeypatch.setattr(testnet, "_run", lambda *_, quiet, page: {})
    code, _, err = call("testnet", "--byzantine", byzantine, "--attack", "sign-flip", "--json")
    assert (code, "[conflict.attack.byzantine]" in err) == (0, not byzantine)


def test_number_of_evaluations_can_be_chosen(call, no_sockets, monkeypatch):
    monkeypatch.setattr(testnet, "_run", lambda plan, *_, quiet, page: {"evaluations": plan.evaluations})
    chosen = [json.loads(call("testnet", "--json", *more)[1])["evaluations"] for more in ((), ("--evaluations", 100))]
    assert chosen == [20, 100]


PARTITION = '[[perturbation]]\nkind = "partition"\nnodes = ["node0"]\nat_step = 5\nfor_s = 1\n'


def test_fault_unsupported_by_the_engine_is_rejected(rejected, no_sockets, tmp_path):
    (tmp_path / "p.toml").write_text(PARTITION)
    err = rejected("testnet", "--out", tmp_path / "net", "--perturb", tmp_path / "p.toml")
    assert "p.toml: perturbation.0.kind: --engine processes cannot inject partition" in err
    assert "Remedy: use --engine netns" in err
    assert not (tmp_path / "net").exists()


def test_random_faults_depend_on_the_seed_and_are_printed_as_a_reusable_file(call, no_sockets, monkeypatch, tmp_path):
    done = []
    monkeypatch.setattr(testnet, "_run", lambda plan, drawn, *_, quiet, page: done.append(drawn) or {})
    drawn = []
    for more in (["--seed", 7], ["--perturb-seed", 7], ["--seed", 7, "--perturb-seed", 8]):
        code, _, err = call("testnet", "--perturb", "random", "--json", *more)
        assert code == 0
        drawn.append(err.partition("perturb.toml:\n")[2])
    assert done[0] == done[1] != done[2]
    assert drawn[0] == drawn[1] != drawn[2]
    (tmp_path / "p.toml").write_text(drawn[0])
    assert call("testnet", "--perturb", tmp_path / "p.toml", "--json")[0] == 0
    assert done[3] == done[0]
    assert call("testnet", "--perturb", "random=12", "--perturb-seed", 1, "--json")[0] == 0
    assert len(done[4].perturbation) == 12


@pytest.mark.parametrize(("failures", "code"), [([], 0), (["node0 did not step again", "node1 [is] accused"], 1)])
def test_failures_of_a_perturbed_testnet_are_printed_and_set_the_exit_code(call, monkeypatch, failures, code):
    monkeypatch.setattr(testnet, "_run", lambda *_, quiet, page: {"failures": failures})
    ended, out, err = call("testnet", "--json")
    assert (ended, json.loads(out)) == (code, {"failures": failures})
    assert [line for line in err.splitlines() if "broken" in line] == [f"broken {one}" for one in failures]


@pytest.mark.parametrize(("handler", "ends"), [(signal.SIG_IGN, False), (signal.SIG_DFL, True)])
def test_testnet_under_nohup_outlives_its_terminal(handler, ends):
    before = signal.signal(signal.SIGHUP, handler)
    try:
        assert (signal.SIGHUP in testnet.stop_signals()) == ends
        assert {signal.SIGINT, signal.SIGTERM} <= set(testnet.stop_signals())
    finally:
        signal.signal(signal.SIGHUP, before)
