"""Rewrites the commands and paths of a message for a machine that runs its node by `scripts/lan`.

That machine has no command `p2pnode`, the home is in a volume, and the site's folder has another path. Messages are
written without regard to this. The consoles, the log's terminal and the dashboard pass them through `for_machine`.
Stored files and JSON for programs stay as they are. A second pass changes nothing.

As a program, this module filters the output of a user's script. It loads only the standard library, so that
`scripts/lan` can also run it in an older image.
"""

import os
import re
import shlex
import signal
import sys
from collections.abc import Iterator
from functools import cache
from io import TextIOWrapper

FOLDER = "P2PNODE_LAN_FOLDER"
"""`scripts/lan` sets this variable to the machine's path of the site's folder. Without it, no text changes."""

SCRIPT, HOME, FILES = "scripts/lan", "/home/node", "/files"

OF_THE_SCRIPT = "status|doctor|export|invite|(?:members|next) [a-z]+"
"""The script has these commands under the same names, and gives them the home."""

WITH_HOME = "run|runs|top|report|estimates|evaluate|seal|unseal|move|genesis show"
"""These further commands take the home as their first argument."""

WITHOUT_HOME = (
    "testnet|plan|list|join|relay|keygen|init|genesis|schema|predict|coefficients|verify-model|verify-evidence|unpack|"
    "replay|simulate|experiment|taggants|members|next"
)

_NAME = rf"(?:{OF_THE_SCRIPT}|{WITH_HOME}|{WITHOUT_HOME})(?![\w-])"

_ARGUMENTS = r"(?:\\\n|(?![,;.] | && )[^`\n])*"
"""A command ends with its line, its backticks or its clause. A backslash continues the line."""

_OWN_HOME = re.compile(rf" (?:HOME|{HOME}|[a-e])(?= |$)")
"""The examples of the help name a home by one letter."""

_BEGINS, _ENDS = r"(?<![\w./~-])", r"(?![\w-]|\.\w)"


@cache
def _pattern(folder: str) -> re.Pattern[str]:
    """Returns the pattern of all that changes. Its group `done` matches what a first pass has written."""
    done = [rf"{SCRIPT} {_ARGUMENTS}", rf"node\.toml(?= \(`{SCRIPT})"]
    if folder.startswith((f"{HOME}/", f"{FILES}/")):
        done.append(re.escape(folder))
    kinds = {
        "done": "|".join(done),
        "command": rf"(?<!-m )p2pnode (?P<name>{_NAME})(?P<arguments>{_ARGUMENTS})",
        "install": r"(?:install the extra with )?pip install ['\"](?:\.|p2pnode)(?P<extra>\[[\w,]+\])['\"]"
        r"(?: in the folder of p2pnode)?",
        "in_use": r"process \S+ runs this node; stop it first",
        "new_home": "name a new home by --home FOLDER",
        "each_home": "at every site, each with its own home",
        "group": r"give this process the group (?P<number>\d+)",
        "in_home": rf"{HOME}/(?P<file>[\w./-]*\w)",
        "home": rf"(?:(?:the )?home )?{HOME}{_ENDS}",
        "settings": rf"node\.toml{_ENDS}",
        "files": FILES + _ENDS,
    }
    return re.compile("|".join(f"{_BEGINS}(?P<{kind}>{pattern})" for kind, pattern in kinds.items()))


def replacements(text: str) -> Iterator[tuple[int, int, str]]:
    """Yields the start and the end of each part of the text that must change, with its new words."""
    if folder := os.environ.get(FOLDER):
        for found in _pattern(folder).finditer(text):
            if found.lastgroup != "done":
                yield found.start(), found.end(), _replacement(found, folder)


def for_machine(text: str) -> str:
    """Returns the text with commands and paths that work in the clone of this machine."""
    for start, end, words in reversed([*replacements(text)]):
        text = text[:start] + words + text[end:]
    return text


def values_for_machine(value: object) -> object:
    """Applies `for_machine` to each string among the values of a JSON document."""
    if isinstance(value, dict):
        return {key: values_for_machine(one) for key, one in value.items()}
    if isinstance(value, list):
        return [*map(values_for_machine, value)]
    return for_machine(value) if isinstance(value, str) else value


def _replacement(found: re.Match[str], folder: str) -> str:
    match found.lastgroup:
        case "command":
            words = f"{SCRIPT} {_command(found['name'], found['arguments'])}"
        case "install":
            words = f"add the line p2pnode{found['extra']} to {folder}/requirements.txt, and run `{SCRIPT} start`"
        case "in_use":
            words = f"another command or the node uses it. Remedy: end that command, or run `{SCRIPT} stop`"
        case "new_home":
            words = (
                f"as a last resort, begin with a new home. `{SCRIPT} stop --volumes` deletes this one for good, with "
                "its key, the models of all its runs and its record of spent privacy"
            )
        case "each_home":
            words = "at every site"
        case "group":
            words = f"add the line P2PNODE_GROUP={found['number']} to .env"
        case "in_home":
            words = f"the home's {_with_access(found['file'])}"
        case "settings":
            words = _with_access(found[0])
        case "home":
            words = "this machine's home"
        case _:
            is_quoted = found.string.endswith(("'", '"'), 0, found.start())
            words = folder if is_quoted else shlex.quote(folder)
    return words


def _command(name: str, arguments: str) -> str:
    """Returns the words after `scripts/lan`. Paths among them stay, since the command runs in the container."""
    own = _OWN_HOME.match(arguments)
    rest = arguments[own.end() :] if own else arguments
    if name == "join" and "--home" not in arguments:
        return name + arguments
    if own or not rest or rest.startswith((" -", " …")):  # Otherwise the command names another folder.
        if name == "run" and (not rest or rest.startswith(" -- ")):
            return f"start{rest}"
        if name == "init":
            return f"invite{rest}"
        if re.fullmatch(OF_THE_SCRIPT, name) and not rest.startswith(" --device"):
            return name + rest
        if re.fullmatch(WITH_HOME, name):
            return f"p2pnode {name} {HOME}{rest}"
    return f"p2pnode {name}" + re.sub(r"(?<= )HOME\b", HOME, arguments)


def _with_access(file: str) -> str:
    """Returns the name of a file of the home. A file that people read comes with the command that opens it."""
    if file.endswith(".toml"):
        return f"{file} (`{SCRIPT} edit {file}`)"
    if file.endswith((".json", ".jsonl", ".txt")):
        return f"{file} (`{SCRIPT} show {file}`)"
    if file.endswith((".html", ".safetensors")):
        return f"{file} (`{SCRIPT} show {file} > {file.rpartition('/')[2]}`)"
    return file


def _filter_lines() -> None:
    """Copies standard input to standard output until it ends, also after Ctrl-C. Lines of JSON pass unchanged."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with TextIOWrapper(sys.stdin.buffer, encoding="utf-8", errors="surrogateescape", newline="") as lines:
        for line in lines:
            sys.stdout.buffer.write((line if line[0] == "{" else for_machine(line)).encode(errors="surrogateescape"))
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    _filter_lines()
