"""A real API server accepts the manifests, and admits their pods under the Pod Security Standard `restricted`.

No pod runs: there is no kubelet, and no controller. `.ci/containers` installs the programs, and runs these tests.
"""

import json
import secrets
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from p2pnode.testbed.testnet.provider import free_ports

MANIFESTS = Path(__file__).parents[2] / "deploy/kubernetes"
NAMESPACE = "members"
PATIENCE_S = 90.0


def server_commands(folder, port, token):
    """The commands of etcd and of the API server, both on loopback. Writes the files that they name."""
    clients, peers = (f"http://127.0.0.1:{one}" for one in free_ports(2))
    key, tokens = folder / "accounts.pem", folder / "tokens.csv"
    form = serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    key.write_bytes(ec.generate_private_key(ec.SECP256R1()).private_bytes(*form))
    tokens.write_text(f"{token},admin,admin,system:masters\n")
    etcd = [
        "etcd",
        f"--data-dir={folder / 'etcd'}",
        f"--listen-client-urls={clients}",
        f"--advertise-client-urls={clients}",
        f"--listen-peer-urls={peers}",
    ]
    api = [
        "kube-apiserver",
        f"--etcd-servers={clients}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",  # it rejects loopback
        f"--secure-port={port}",
        f"--cert-dir={folder}",
        f"--token-auth-file={tokens}",
        "--authorization-mode=RBAC",
        "--service-account-issuer=p2pnode",
        f"--service-account-key-file={key}",
        f"--service-account-signing-key-file={key}",
    ]
    return etcd, api


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory):
    """Runs kubectl in a namespace that enforces `restricted`. Any warning of the server is an error."""
    folder, token, (port,) = tmp_path_factory.mktemp("cluster"), secrets.token_hex(), free_ports(1)
    (folder / "config").touch()
    options = [
        f"--kubeconfig={folder / 'config'}",
        f"--cache-dir={folder / 'cache'}",
        f"--server=https://127.0.0.1:{port}",
        f"--certificate-authority={folder / 'apiserver.crt'}",
        f"--token={token}",
        f"--namespace={NAMESPACE}",
        "--warnings-as-errors",
    ]

    def run(*arguments, given=None, check=True):
        command, text = ["kubectl", *options, *arguments], json.dumps(given)
        done = subprocess.run(command, input=text, capture_output=True, text=True, check=False, timeout=PATIENCE_S)
        assert not check or done.returncode == 0, done.stderr
        return done

    with ExitStack() as stack:
        log, servers = stack.enter_context((folder / "log").open("w")), []
        for command in server_commands(folder, port, token):
            servers.append(stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log)))
            stack.callback(servers[-1].kill)
        deadline = time.monotonic() + PATIENCE_S
        while run("get", "--raw=/readyz", check=False).returncode != 0:
            assert all(server.poll() is None for server in servers), (folder / "log").read_text()
            assert time.monotonic() < deadline, (folder / "log").read_text()
            time.sleep(0.5)
        run("create", "namespace", NAMESPACE)
        run("label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
        run("create", "serviceaccount", "default")  # as a controller would
        yield run


@pytest.fixture
def pod(kubectl):
    """The first pod, as the StatefulSet's controller makes it. The server enforces the standard only on pods."""
    kubectl("apply", "--validate=strict", f"--filename={MANIFESTS}")
    members = json.loads(kubectl("get", "statefulset", "p2pnode", "--output=json").stdout)["spec"]
    template = members["template"]
    for claim in (one["metadata"]["name"] for one in members["volumeClaimTemplates"]):
        template["spec"]["volumes"].append(
            {"name": claim, "persistentVolumeClaim": {"claimName": f"{claim}-p2pnode-0"}}
        )
    template["metadata"]["name"] = "p2pnode-0"
    return {"apiVersion": "v1", "kind": "Pod", **template}


def test_restricted_namespace_admits_a_member(kubectl, pod):
    kubectl("create", "--filename=-", given=pod)
    assert kubectl("get", "pods", "--selector=app=p2pnode", "--output=name").stdout == "pod/p2pnode-0\n"


def test_restricted_namespace_rejects_a_member_without_seccomp_profile(kubectl, pod):
    del pod["spec"]["securityContext"]["seccompProfile"]
    done = kubectl("create", "--filename=-", given=pod, check=False)
    assert done.returncode != 0
    assert 'violates PodSecurity "restricted:latest": seccompProfile' in done.stderr
