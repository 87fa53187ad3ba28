"""A passphrase comes from a file, the environment or a terminal, which does not show it."""

import getpass
import os
import pty
import signal
import subprocess
import sys

import pytest

from p2pnode.config.identity.passphrase import VARIABLE, passphrase_prompt
from p2pnode.node.runtime.stop_signals import StopSignals
from tests.raising import raises

ASK = (
    "from p2pnode.config.identity.passphrase import passphrase_prompt as ask; "
    "print(ask(new=True)() == 'päss word'.encode())"
)


@pytest.fixture(autouse=True)
def unset(monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)


@pytest.fixture
def typing(monkeypatch):
    """A terminal on which a user types these lines."""
    prompts = []

    def types(*lines):
        left = list(lines)
        monkeypatch.setattr(getpass, "getpass", lambda prompt: (prompts.append(prompt), left.pop(0))[1])
        return prompts

    return types


@pytest.mark.parametrize(
    ("content", "passphrase"),
    [
        (b"pass word", b"pass word"),
        (b"pass word\n", b"pass word"),
        (b"pass word\r\n", b"pass word"),
        (b" \xff\n\n", b" \xff\n"),
    ],
)
def test_file_contains_the_passphrase_without_its_line_end(tmp_path, monkeypatch, content, passphrase):
    monkeypatch.setenv(VARIABLE, "another")
    (tmp_path / "secret").write_bytes(content)
    assert passphrase_prompt(tmp_path / "secret")() == passphrase


def test_environment_replaces_the_prompt(monkeypatch, typing):
    prompts = typing()
    monkeypatch.setitem(os.environb, VARIABLE.encode(), b"p\xff")
    assert passphrase_prompt(new=True)() == b"p\xff"
    assert prompts == []


def test_prompt_asks_once_and_twice_for_a_new_passphrase(typing):
    prompts = typing("one")
    ask = passphrase_prompt()
    assert [ask(), ask()] == [b"one"] * 2
    typing("two", "two")
    assert passphrase_prompt(new=True)() == b"two"
    assert prompts == ["Passphrase of the key: ", "Passphrase of the key: ", "The same again: "]


@pytest.mark.parametrize(
    ("typed", "code"),
    [(("one", "onf"), "passphrase.mismatch"), (("", ""), "passphrase.empty")],
)
def test_typing_error_in_a_new_passphrase_is_rejected(typing, typed, code):
    typing(*typed)
    with raises(code):
        passphrase_prompt(new=True)()


def test_node_that_starts_goes_on_to_handle_ctrl_c_after_the_prompt(typing):
    typing("one")
    with StopSignals():
        before = signal.getsignal(signal.SIGINT)
        assert passphrase_prompt()() == b"one"
        assert signal.getsignal(signal.SIGINT) == before


def test_missing_or_empty_passphrase_is_reported_with_a_remedy(tmp_path, monkeypatch):
    for content, code, named in (
        (None, "passphrase.file-unreadable", "No such file"),
        (b"\n", "passphrase.empty", None),
        (b"x" * 5000, "passphrase.file-too-large", "4096 bytes"),
    ):
        if content is not None:
            (tmp_path / "secret").write_bytes(content)
        with raises(code, match=named) as raised:
            passphrase_prompt(tmp_path / "secret")()
        assert raised.value.remedy
    monkeypatch.setenv(VARIABLE, "")
    with raises("passphrase.empty"):
        passphrase_prompt()()


def test_terminal_does_not_show_the_passphrase():
    ours, theirs = pty.openpty()
    with subprocess.Popen(
        [sys.executable, "-c", ASK], stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True
    ) as process:
        os.close(theirs)
        shown = b""
        for prompt in (b"Passphrase of the key: ", b"The same again: "):
            while not shown.endswith(prompt):
                shown += os.read(ours, 1024)
            os.write(ours, "päss word\n".encode())
        while not shown.endswith(b"True\r\n"):
            shown += os.read(ours, 1024)
        assert process.wait() == 0
    os.close(ours)
    assert b"word" not in shown


def test_lack_of_a_terminal_is_reported_with_a_remedy():
    ended = subprocess.run(
        [sys.executable, "-c", ASK], stdin=subprocess.DEVNULL, capture_output=True, start_new_session=True, check=False
    )
    assert ended.returncode == 1
    assert b"there is no terminal. Remedy: set P2PNODE_PASSPHRASE, or use --passphrase-file" in ended.stderr
    assert ended.stdout == b""
