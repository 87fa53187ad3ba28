"""A machine on a LAN, at whose terminal a test types the commands of a page."""

import json
import os
import pty
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress

PATIENCE_S = 600.0
"""Five machines that load torch at once need minutes while other jobs share the two cores."""

DASHBOARD = "http://localhost:7001"

GET = """
import sys, urllib.request as u
request = u.Request(sys.argv[1], headers={"Host": host for host in sys.argv[2:]})
print(u.build_opener(u.ProxyHandler({})).open(request, timeout=20).read().decode())
"""


def wait_until(condition, event, patience_s=PATIENCE_S):
    """Returns the first true value of the condition. `event` returns what to tell if there is none in time."""
    deadline = time.monotonic() + patience_s
    while not (value := condition()):
        assert time.monotonic() < deadline, event()
        time.sleep(0.3)
    return value


class Typed:
    """A command that a user has typed at a terminal, followed by some answers."""

    def __init__(self, machine, user, line, answers):
        self._keyboard, terminal = pty.openpty()
        self._text = b""
        os.set_blocking(self._keyboard, False)
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
        command = machine.inside("setsid", "--ctty", *user, "sh", "-ec", line)
        self._process = subprocess.Popen(command, cwd=machine.clone, env=machine.environment, **streams)
        os.close(terminal)
        self._answers = dict(answers)

    @property
    def text(self):
        """What the terminal has shown, without colours. Reading it also answers the questions that it has asked."""
        with suppress(OSError):
            while chunk := os.read(self._keyboard, 2**16):
                self._text += chunk
        text = re.sub(r"\r|\x1b\[[\d;]*m", "", self._text.decode(errors="replace"))
        for question in [one for one in self._answers if one in text]:
            os.write(self._keyboard, f"{self._answers.pop(question)}\n".encode())
        return text

    def shows(self, words):
        wait_until(lambda: self._process.poll() is not None or words in self.text, lambda: self.text)
        assert words in self.text, self.text

    def press_ctrl_c(self):
        os.write(self._keyboard, b"\x03")
        wait_until(self.has_ended, lambda: self.text)

    def has_ended(self):
        return self.text is not None and self._process.poll() is not None

    def ends(self, code=0, patience_s=PATIENCE_S):
        wait_until(self.has_ended, lambda: self.text, patience_s)
        assert self._process.returncode == code, self.text
        return self.text

    def close(self):
        with suppress(ProcessLookupError):
            if self._process.poll() is None:
                os.killpg(self._process.pid, signal.SIGKILL)
        self._process.kill()  # Under `.ci/engines` it leads no group, and its children end with their machine.
        self._process.wait()
        os.close(self._keyboard)


class Machine:
    """Has its own addresses, container engine, volumes and clone. A subclass provides `inside` and `environment`.

    Attributes:
        user: the words before a command that make the machine's user run it. Root needs none.
    """

    user = ()

    def __init__(self, name, address, folder, stack):
        self.name, self.address, self.folder, self.clone = name, address, folder, folder / "clone"
        self._stack = stack
        self.clone.mkdir(parents=True)

    def start(self, line, answers=()):
        typed = Typed(self, self.user, line, answers)
        self._stack.callback(typed.close)
        return typed

    def run(self, line, code=0, patience_s=PATIENCE_S):
        text = self.start(line).ends(code, patience_s)
        print(f"==== {self.name}$ {line.strip()}\n{text}")
        return text

    def get(self, url, *host):
        """Returns the JSON at this URL as this machine reads it, or else the error. `host` replaces its name."""
        command = self.inside(sys.executable, "-Sc", GET, url, *host)
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        return done.stderr.splitlines()[-1] if done.returncode else json.loads(done.stdout)

    def status(self, wanted):
        """Returns the status of the machine's dashboard, once it is as wanted."""
        url, logs = f"{DASHBOARD}/status", "docker compose -f compose.lan.yaml logs --tail 60"

        def found():
            status = self.get(url)
            return status if isinstance(status, dict) and wanted(status) else None

        return wait_until(found, lambda: f"{self.get(url)}\n{self.run(logs)}")


def has_finished(status):
    return status["phase"] == "finished"


def printed_lines(inviting):
    """Returns the commands that a founder has printed for the other sites."""
    inviting.shows("waiting")
    return re.findall(r"(?m)^  (\S.* p2pnode1_.*)$", inviting.text)
