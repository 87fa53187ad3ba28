"""The files for Compose and Kubernetes keep members apart, and let nodes stop and finish."""

from pathlib import Path

import yaml

ROOT = Path(__file__).parents[1]
SERVICES = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]


def test_each_service_on_the_network_mounts_only_its_own_home():
    members = {name: service for name, service in SERVICES.items() if service.get("network_mode") != "none"}
    assert len(members) == 5
    for name, service in members.items():
        assert service["volumes"] == [f"{name}:/home/node"]
        assert service["stop_grace_period"] == "60s"


def test_one_service_builds_the_image():
    assert [name for name, service in SERVICES.items() if "build" in service] == ["founder"]


def test_pods_use_a_loaded_image_keep_the_mode_of_keys_and_do_not_exit():
    _, members = yaml.safe_load_all((ROOT / "deploy/kubernetes/p2pnode.yaml").read_text())
    pod = members["spec"]["template"]["spec"]
    (node,) = pod["containers"]
    assert {one["imagePullPolicy"] for one in (*pod["initContainers"], node)} == {"IfNotPresent"}
    assert pod["securityContext"]["fsGroupChangePolicy"] == "OnRootMismatch"
    assert "--stay" in node["args"]
    start, life = (
        node[one]["periodSeconds"] * node[one]["failureThreshold"] for one in ("startupProbe", "livenessProbe")
    )
    assert life >= start, "a change of members builds the node again"


def test_services_of_the_relay_keep_its_url_and_log_no_token():
    (relay,) = yaml.safe_load((ROOT / "compose.relay.yaml").read_text())["services"].values()
    assert relay["command"][1].startswith(relay["volumes"][0].partition(":")[2])
    assert "--hide-token" in relay["command"]
    unit = (ROOT / "deploy/systemd/p2pnode-relay.service").read_text()
    assert "StateDirectory=p2pnode-relay\n" in unit
    assert "relay /var/lib/p2pnode-relay --hide-token" in unit
