"""`export` writes a run's set beside its model, never leaves a stale one, and says which models are missing."""

import json
import os
import shutil
from functools import partial

import peft
import pytest
import torch
import transformers

import p2pnode
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.leave_one_out import left_out_runs
from p2pnode.config.site.home import Home
from p2pnode.export.checked_set import checked_set
from p2pnode.export.set_export import export_with_set
from p2pnode.export.set_files import model_without, set_beside
from p2pnode.export.trained_model import export_from_home, load_from_home
from p2pnode.node.membership.decisions import decision_of, enter
from p2pnode.node.rounds.certified.certificate import verify_model
from p2pnode.storage.homes import run_changes
from p2pnode.storage.homes.runs import Runs
from p2pnode.training.tasks.task import digits_network
from tests.loopback import found_network
from tests.model_sets import begin, finish, with_steps
from tests.raising import raises

pytestmark = pytest.mark.long


NAMES = [f"node{i}" for i in range(4)]


def founded(folder, **values):
    """Returns a genesis, the first member's home, and all keys."""
    genesis, homes = found_network(folder, 4, 1, steps=30, recipe={"name": "consensus"}, scoring=values)
    return genesis, homes[0], {home.path.name: NodeKey.load(home.key, lambda: b"") for home in homes}


def run_set(home, main, keys, make=digits_network, names=NAMES):
    """Finishes the main run and the runs without these members, and returns their modules; "" is the main run's."""
    modules = {}
    for name, genesis in {"": main, **left_out_runs(main)}.items():
        if name in ("", *names):
            begin(home, genesis)
            finish(home, genesis, modules.setdefault(name, make()), keys)
    return modules


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    torch.manual_seed(0)
    main, home, keys = founded(tmp_path_factory.mktemp("set") / "net", leave_one_out=True)
    run_set(home, main, keys)
    return main, home


@pytest.fixture
def site(finished, tmp_path):
    """The main genesis, a home whose present run is the last one without a site, and a place for its export."""
    main, home = finished
    return main, Home(shutil.copytree(home.path, tmp_path / "home")), tmp_path / "m.safetensors"


def test_home_in_the_middle_of_its_set_gives_the_networks_model_with_the_set(call, site):
    main, home, out = site
    result = json.loads(call("export", home.path, out, "--json")[1])
    assert (result["network"], "left_out" in result, result["set"]["complete"]) == (main.network.hex(), False, True)
    assert verify_model(out, main).left_out is None
    assert list(checked_set(out, main).valid) == NAMES
    assert load_from_home(home).network == main.network.hex()
    assert "left_out" not in json.loads(call("evaluate", home.path, "--json")[1])


def test_home_without_its_main_run_exports_no_other_model_in_its_place(call, site):
    _, home, out = site
    run_changes.delete(home, 1)
    with raises("home.no-main-run"):
        export_from_home(home, out)
    assert (call("export", home.path, out)[0], out.exists()) == (2, False)


def test_every_command_says_that_a_chosen_model_leaves_a_site_out(call, site):
    main, home, out = site
    export_with_set(home, out)
    for words in (("export", home.path, out, "--run", 3), ("evaluate", home.path, "--run", 3), ("evaluate", out)):
        code, text, err = call(*words)
        assert (code, "not the network's model, but the one on which node1" in text + err) == (0, True)
        assert json.loads(call(*words, "--json")[1])["left_out"] == "node1"
    assert (verify_model(out, main).left_out, set_beside(out).exists()) == ("node1", False)
    with raises("set.not-the-main-model"):
        p2pnode.predict(out, torch.zeros(1, 64))


def test_model_that_is_built_anew_from_its_task_is_still_the_signed_one(site):
    main, home, out = site
    assert export_with_set(home, out, "digits")["set"]["complete"]
    assert checked_set(out, main).complete


def test_each_missing_model_has_its_reason_and_none_stays_from_an_earlier_export(call, site):
    main, home, out = site
    export_with_set(home, out)
    (own := set_beside(out) / "notes.txt").write_text("mine")
    runs = Runs(home)
    runs.numbered(3).files.model_certificate.unlink()
    shutil.copy(runs.numbered(2).files.model_certificate, runs.numbered(4).files.model_certificate)
    home.result.unlink()
    run_changes.delete(home, 2)
    missing = export_with_set(home, out)["set"]["missing"]
    assert [gap["reason"] for gap in missing.values()] == [
        "the run was deleted here",
        "the run has no certificate here",
        "the certificate here does not fit the run's model",
        "the run has not finished",
    ]
    assert list(set_beside(out).iterdir()) == [own]
    code, text, _ = call("export", home.path, out)
    assert (code, "set      incomplete: this home has 0 of the 4" in text) == (0, True)
    assert verify_model(out, main).left_out is None


def test_site_that_missed_a_run_is_sent_to_a_peer_and_for_later_runs_to_its_node(tmp_path):
    main, home, keys = founded(tmp_path / "net", leave_one_out=True)
    run_set(home, main, keys, names=["node1"])
    found = export_with_set(home, tmp_path / "m")["set"]
    assert (found["complete"], list(found["models"])) == (False, ["node1"])
    assert ["another site" in gap["remedy"] for gap in found["missing"].values()] == [True, False, False]


def test_model_without_a_set_removes_the_former_one_but_not_the_target_of_a_link(site, tmp_path):
    _, home, out = site
    export_with_set(home, out)
    set_beside(link := tmp_path / "linked").symlink_to(set_beside(out))
    plain, other, keys = founded(tmp_path / "plain")
    run_set(other, plain, keys, names=[])
    export_with_set(other, link)
    assert (set_beside(link).is_symlink(), model_without(out, "node0").exists()) == (False, True)
    assert "set" not in export_with_set(other, out)
    assert not set_beside(out).exists()


def test_certificate_leads_from_the_first_genesis_of_a_main_run_that_stopped_early(tmp_path):
    first, home, keys = founded(tmp_path / "net", leave_one_out=True, stop_after=2)
    begin(home, first)
    (decision,) = with_steps(first, 12, keys)[1].values()
    run_set(home, enter(home, first, decision_of(bytes.fromhex(decision))), keys, names=["node2"])
    export_with_set(home, out := tmp_path / "m")
    assert verify_model(model_without(out, "node2"), first).planned_steps == 30


def classifier():
    config = transformers.GPT2Config(vocab_size=9, n_embd=8, n_layer=1, n_head=1, n_positions=8, pad_token_id=0)
    return transformers.GPT2ForSequenceClassification(config)


def adapted():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        base = classifier()
    options = peft.LoraConfig(task_type="SEQ_CLS", r=2, fan_in_fan_out=True, init_lora_weights=False)
    return peft.get_peft_model(base, options)


@pytest.mark.parametrize(("make", "stated"), [(classifier, True), (adapted, False)])
def test_folder_for_from_pretrained_has_a_set_of_folders_also_if_that_was_approved_later(tmp_path, make, stated):
    torch.manual_seed(1)
    main, home, keys = founded(tmp_path / "net", leave_one_out=stated)
    modules = run_set(home, main, keys, make)
    out = tmp_path / "out"
    assert export_with_set(home, out, folder=True)["set"]["complete"]
    main.save(genesis := tmp_path / "genesis.json")
    batch = {"input_ids": torch.randint(1, 9, (6, 5))}
    module = make() if stated else peft.PeftModel.from_pretrained(adapted().unload(), out)
    with pytest.warns(UserWarning, match="unsigned parts .*config.json"):
        found = p2pnode.predict(out, batch, module, outputs="logits", genesis=genesis)
    main_gives, *others = (one.eval()(**batch).logits.softmax(1).detach() for one in modules.values())
    expected = torch.stack(others)[:, range(6), main_gives.argmax(1)].min(0).values
    assert found.support == pytest.approx(expected.numpy(), abs=1e-6)
    if not stated:
        module.merge_adapter()
        with raises("predict.adapter-merged"):
            p2pnode.predict(out, batch, module, outputs="logits")


def test_all_files_of_an_export_follow_the_umask_and_the_home_stays_private(site, tmp_path, request):
    request.addfinalizer(partial(os.umask, os.umask(0o027)))
    _, home, out = site
    before = {file: file.stat().st_mode for file in home.path.rglob("*")}
    export_with_set(home, out)
    files = [file for file in tmp_path.rglob("*") if file.is_file() and not file.is_relative_to(home.path)]
    assert len(files) >= 2 * (1 + len(NAMES))
    assert {file.stat().st_mode & 0o777 for file in files} == {0o640}
    assert {file: file.stat().st_mode for file in home.path.rglob("*")} == before
