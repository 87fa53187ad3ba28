"""The home of each release keeps its run when it gets another genesis, also before the node has seen the home."""

import json

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.storage.homes import run_changes
from tests.old_homes import at_top, variant
from tests.releases.conftest import RELEASES
from tests.running_nodes import make

pytestmark = pytest.mark.long


@pytest.mark.parametrize("release", [one for one in RELEASES if one != "5cfcf9a7"])  # its homes have two runs
def test_old_run_exports_and_resumes_after_another_genesis(frozen, call):
    home, out = Home(frozen / "a"), frozen / "out.safetensors"
    first, files = Genesis.load(home.genesis), at_top(home)

    def exported(*options):
        assert call("export", home.path, out, *options)[0] == 0
        return out.read_bytes()

    before, second = exported(), variant(first, 7)
    second.save(home.genesis)
    assert (exported("--run", 1), at_top(home)) == (before, files)
    run_changes.take_up(home, second)
    (frozen / "genesis.json").unlink()
    assert (exported("--run", 1), at_top(home)) == (before, {})
    (old, _) = json.loads(call("runs", home.path, "--json")[1])["runs"]
    assert (old["run"], old["state"], old["network"]) == (1, "stopped", first.network.hex())

    first.save(home.genesis)
    run_changes.take_up(home, first)
    assert at_top(home) == files
    node = make(home)
    assert node.worker.model_step == old["step"] >= 15
    assert node.history()["steps"]
    assert "file unusable" not in dict(node._log.events)


@pytest.mark.parametrize("release", ["ed30eb0", "8267d2e", "8ecb17f"])  # later ones keep a copy with each run
def test_old_run_whose_genesis_is_lost_asks_for_it(frozen, call):
    home = Home(frozen / "a")
    first = Genesis.load(home.genesis)
    for file in (frozen / "genesis.json", *home.evidence.glob("*.genesis.json")):
        file.unlink()
    variant(first, 7).save(home.genesis)
    run_changes.take_up(home, variant(first, 7))
    code, _, error = call("export", home.path, frozen / "out", "--run", 1)
    wanted = home.runs / "1" / "genesis.json"
    assert (code, f"copy it from a backup or a peer to {wanted}" in error) == (2, True)
    first.save(wanted)
    assert call("export", home.path, frozen / "out", "--run", 1)[0] == 0


@pytest.mark.parametrize(("release", "network"), [("d84338d4", "failed")])
def test_failed_run_still_shows_as_failed_with_its_cause(frozen, call):
    (run,) = json.loads(call("runs", frozen / "a", "--json")[1])["runs"]
    assert (run["state"], run["step"]) == ("failed", 20)
    for command in (["status"], ["export", frozen / "out.safetensors"]):
        _, out, error = call(command[0], frozen / "a", *command[1:])
        assert "discarded 19 of 20 steps" in " ".join((out + error).split()), command
