"""A file that this process may not read is never called missing, and no remedy opens it to all users."""

import os
import re
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from p2pnode.system import access
from tests.loopback import found_network

OWNER, GROUP, OTHER = os.geteuid(), os.getegid(), 54321


@pytest.mark.parametrize("private", [False, True])
def test_remedy_fits_the_mode_and_never_opens_the_file_to_all(tmp_path, monkeypatch, private):
    (file := tmp_path / "table.csv").touch()
    group = file.stat().st_gid
    monkeypatch.setattr(os, "access", lambda *_: False)
    monkeypatch.setattr(os, "getgroups", list)
    for user, own_group, mode in product((OWNER, OTHER), (group, OTHER), (0o000, 0o600, 0o640, 0o604, 0o644)):
        file.chmod(mode)
        monkeypatch.setattr(os, "geteuid", lambda user=user: user)
        monkeypatch.setattr(os, "getegid", lambda own_group=own_group: own_group)
        remedy = access.denial(file, private=private)
        assert f"owner {OWNER}, group {group} and mode {mode:03o}; this process has user {user} and" in remedy
        assert not re.search(r"chmod [ao]|for all", remedy)
        by_mode = not mode & (0o400 if user == OWNER else 0o040 if own_group == group else 0o004)
        needs_group = by_mode and user != OWNER and not private
        assert ("SELinux" in remedy) != by_mode
        assert ("chmod g+r" in remedy) == (needs_group and not mode & 0o040)
        assert (f"give this process the group {group}" in remedy) == (needs_group and own_group != group)


def test_missing_and_readable_files_are_no_denial(tmp_path):
    (tmp_path / "file").touch()
    assert {access.denial(tmp_path / name) for name in ("file", "missing", "file/below", "missing/below", "")} == {None}


COMMANDS = """
import shlex, sys
from p2pnode import cli
for line in sys.argv[1:]:
    sys.argv = ["p2pnode", *shlex.split(line)]
    try:
        cli.run(0.0)
    except SystemExit as ended:
        print(f"ended with {ended.code}", flush=True)
"""


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_commands_name_the_permissions_of_what_they_cannot_read(tmp_path):
    closed, keyless = (home.path for home in found_network(tmp_path / "net", 2)[1])
    files = [tmp_path / name for name in ("table.csv", "model.safetensors", "genesis.json", "a.home")]
    for file in files:
        file.write_text("a,b\n1,2\n")
    for path in (closed, keyless / "key.pem", *files):
        path.chmod(0)
    lines = [f"{verb} {closed}" for verb in ("run", "runs", "status", "doctor", "top --once", "genesis show", "report")]
    lines += [f"export {closed} out", f"next approve {closed}", f"invite {closed} --site b --address 127.0.0.1:1"]
    lines += ["init new --address a=127.0.0.1:1 --table table.csv --target b", "genesis show genesis.json"]
    lines += ["predict model.safetensors table.csv", "unpack a.home there", f"seal {keyless}"]
    lines += [f"init new --address a=127.0.0.1:1 -- {sys.executable} -c 'open(\"table.csv\")'"]
    # Root ignores permissions unless it gives up these capabilities.
    plain = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] * (OWNER == 0)
    words = [*plain, sys.executable, "-c", COMMANDS, *lines]
    variables = os.environ | {"COLUMNS": "1000", "PYTHONPATH": str(Path(access.__file__).parents[2])}
    done = subprocess.run(words, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    closed.chmod(0o700)
    *outputs, rest = re.split(r"ended with [12]\n", done.stdout.decode())
    assert (len(outputs), rest) == (len(lines), ""), done.stdout.decode()
    for line, output in zip(lines, outputs, strict=True):
        assert "Permission denied" in output, (line, output)
        assert "mode 000" in output or "the key's owner" in output, (line, output)
