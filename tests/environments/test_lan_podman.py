"""The plain commands of `compose.lan.yaml` work with Podman, and so do its variables without their prefix."""

import re

from tests.environments.lan import DASHBOARD, has_finished, printed_lines
from tests.environments.podman_lan import lan

COMPOSE = "docker compose -f compose.lan.yaml"
INVITE = f"{COMPOSE} run --rm node invite /home/node --name a --address 192.168.1.10:7000 --site b=192.168.1.11:7000"


def test_two_machines_train_and_one_comes_back_after_a_power_cut(engine):
    with lan({"a": "192.168.1.10", "b": "192.168.1.11"}) as machines:
        a, b = machines.values()
        b.run("mkdir study; printf 'P2PNODE_ADMIN=0.0.0.0:7001\\nP2PNODE_FILES=study\\n' >> .env")
        inviting = a.start(f"{INVITE} --recipe consensus --steps 20")
        (line,) = printed_lines(inviting)
        assert line.startswith(f"{COMPOSE} run --rm node join --home /home/node p2pnode1_b_")
        texts = [b.start(line, {"Do you agree?": "y"}).ends(), inviting.ends()]
        for machine, text in zip((b, a), texts, strict=True):
            machine.run(re.search(r"(?m)^next +(.*)", text)[1])
        for machine in (a, b):
            machine.status(has_finished)
        assert a.get(f"{DASHBOARD.replace('localhost', b.address)}/status")["name"] == "b"
        assert str(b.clone / "study") in [mount["Source"] for mount in b.container()["Mounts"]]

        a.cut_power()
        a.boot()
        a.status(has_finished)
        assert a.get(f"{DASHBOARD}/history")["measured"][-1]["accuracy"] > 0.8
        a.run(f"{COMPOSE} exec node p2pnode export /home/node /home/node/model-copy.safetensors")

        b.run(f"{COMPOSE} down; echo P2PNODE_ATTACK=alie >> .env")
        assert b.podman("volume", "ls", "--quiet").split() == ["p2pnode-lan_home"]
        # With --rm, Podman's service loses the exit code.
        founding = f"{COMPOSE} run node invite /home/node --address 192.168.1.11:7000 --site a"
        assert "this machine would also attack the new network" in b.run(founding, code=2)
