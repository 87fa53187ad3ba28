"""Four hospitals behind NAT, from nothing to two certified models. One reaches the outside only through a proxy."""

import json

import pytest

from p2pnode.config.site.home import Home
from p2pnode.storage.homes.runs import Runs
from tests.consortium import invitations, short_names, write_table
from tests.nat import Nat, needs_nat

pytestmark = pytest.mark.long


SITES = {"a": 1, "b": 2, "c": 3, "d": 4}


@needs_nat
@pytest.mark.parametrize("meeting", ["relay", pytest.param("open member", marks=pytest.mark.nightly)])
def test_two_commands_at_each_site_give_a_certified_model_and_two_more_the_next(forks, tmp_path, meeting):
    for name, number in SITES.items():
        write_table(tmp_path / f"{name}.csv", number)
    ports = {1: 7000} if meeting == "open member" else {}
    with Nat(4, open_ports=ports, proxied={4}) as nat, forks.within(tmp_path) as start:

        def at(site, *words):
            where = SITES.get(site, site)
            return start(*words, namespace=nat.namespace(where), environment=nat.environment(where))

        def certified_model():
            for node in [at(name, "run", name) for name in SITES]:
                node.ends()
            homes = [Home(tmp_path / name) for name in SITES]
            results = [json.loads(home.result.read_text()) for home in homes]
            assert all(result["certified"] for result in results)
            assert sum(result["accuracy"] for result in results) / 4 > 0.8
            (model,) = {home.model.read_bytes() for home in homes}
            return model

        place = f"--address={nat.outside(1)}:7000"
        if meeting == "relay":
            relay = at("public", "relay", "relay", f"--listen={nat.PUBLIC}:443")
            place = "--relay=" + relay.wait_for(r"(ws://\S+/\S+)\s")[1]
        founder = at("a", "invite", "a", "--site=b,c,d", place, "--f=1", "--table=a.csv", "--target=ill", "--steps=8")
        sites = [at(name, "join", text, f"--table={name}.csv", "--yes") for name, text in invitations(founder).items()]
        (first_name,) = short_names(founder, *sites)
        at("a", "doctor", "a", "--patience=1").ends()  # alone: it opens the port for a moment, which the others probe
        for doctor in [at(name, "doctor", name, "--patience=1") for name in "bd"]:
            doctor.ends()
        for name in SITES:  # training alone, for comparison, would take most of the test's time
            with Home(tmp_path / name).config.open("a") as settings:
                settings.write("compare = false\n")
        first = certified_model()

        proposer = at("c", "next", "propose", "c", "--model=mlp", "--steps=12")
        proposer.wait_for("proposed")
        approvers = [at(name, "next", "approve", name, "--yes") for name in "abd"]
        (second_name,) = short_names(proposer, *approvers)
        assert second_name != first_name
        assert certified_model() != first
        assert Runs(Home(tmp_path / "d")).home_of(1).model.read_bytes() == first
