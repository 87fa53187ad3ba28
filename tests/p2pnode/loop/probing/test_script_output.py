import sys

import pytest

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import INSTALL_REMEDY
from p2pnode.findings import Finding, Refusal
from p2pnode.loop.probing.description import REFUSAL, describe, write_refusal
from p2pnode.loop.probing.script_output import last_lines
from tests.raising import raises

ELASTIC = "1226 23:31:12.577000 17205 site-packages/torch/distributed/elastic/multiprocessing/api.py:900]"
OWN = ["[rank1]: Traceback (most recent call last):", "[rank1]: ValueError: boom"]
CLOSED = ["[rank0]: Traceback (most recent call last):", "[rank0]: RuntimeError: Connection closed by peer [::1]:1"]
FOLLOWS = ["[rank2]: P2PNodeError: the node of this site failed. Remedy: see the error of rank 0"]


def footer(code=1, rank=1):
    return [
        f"W{ELASTIC} Sending process 17221 closing signal SIGTERM",
        f"E{ELASTIC} failed (exitcode: {code}) local_rank: {rank} (pid: 17222) of binary: python",
        "torch.distributed.elastic.multiprocessing.errors.ChildFailedError: ",
        60 * "=",
    ]


@pytest.mark.parametrize(
    ("written", "shown"),
    [
        (["a", "b", "c", ""], ["b", "c"]),
        (["a", "b", *footer()], ["a", "b"]),
        ([*CLOSED, *FOLLOWS, *OWN, "[rank1]:[W1226 a warning at the exit", *footer(rank=0)], OWN),
        ([OWN[0], *CLOSED, OWN[1], *footer()], OWN),
        ([*CLOSED, *footer(rank=0)], CLOSED),
        (["a", "no data", *CLOSED, *footer()], ["a", "no data"]),
        ([*OWN, *footer(), *CLOSED, *footer(-9)], [CLOSED[1], "signal 9 ended rank 1"]),
    ],
)
def test_last_lines_are_those_of_the_cause(tmp_path, written, shown):
    (tmp_path / "output").write_text("\n".join(written), encoding="utf-8")
    assert last_lines(tmp_path / "output", 2) == shown


@pytest.mark.long
def test_error_of_a_script_under_torchrun_is_its_own(tmp_path):
    (tmp_path / "train.py").write_text("raise ValueError('boom')", encoding="utf-8")
    with raises("script.failed", match=r"ValueError: boom$"):
        describe([sys.executable, "-m", "torch.distributed.run", str(tmp_path / "train.py")], {})


@pytest.mark.parametrize(
    ("line", "advice", "remedy"),
    [
        ("import no_such_package", "", "install no_such_package"),
        ("import no_such_package", "list it", "list it"),
        ("try: import no_such_package\nexcept ImportError: raise ImportError('optional')", "list it", "list it"),
        ("import json.no_such_module", "list it", "fix it"),
        ("print(\"ModuleNotFoundError: No module named 'optional'\", flush=True); 1 / 0", "list it", "fix it"),
    ],
)
def test_script_that_lacks_a_package_is_told_where_to_add_it(monkeypatch, line, advice, remedy):
    monkeypatch.setenv(INSTALL_REMEDY, advice)
    with raises("script.failed", match=f"Remedy: {remedy}\n"):
        describe([sys.executable, "-Sc", line], {})


@pytest.mark.parametrize(
    "error",
    [
        ConfigError("no", remedy="fix it", code="model.other"),
        Refusal(Finding("policy.rule", "bad", "no", "fix it")),
        Refusal(Finding("policy.rule", "bad", "no")),
    ],
)
def test_refusal_of_attach_replaces_the_output_and_keeps_its_code(tmp_path, error):
    write_refusal(Home(tmp_path), error)
    with pytest.raises(ConfigError) as caught:
        describe(["sh", "-c", 'cp "$0" "$P2PNODE_HOME"; echo x; exit 1', str(tmp_path / REFUSAL)], {})
    assert (str(caught.value), caught.value.code) == (str(error), error.code)
    assert caught.value.remedy.startswith(error.remedy)
