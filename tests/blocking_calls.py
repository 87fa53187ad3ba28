"""Finds the calls that can block an event loop, in two ways that complement each other.

A profiler sees every call of compiled code while real nodes run, whatever objects lead there. A search of the source
follows the calls that it can resolve from each coroutine and callback, also into branches that no test takes. Both name
a call by the innermost function of p2pnode that makes it, as "module:function".

A library that patches a list of Python's functions would miss `print`, and each function that was imported by name.
"""

import ast
import io
import re
import socket
import sys
import time
from collections import defaultdict
from contextlib import contextmanager
from functools import cache

from tests.test_imports import modules

_PASS_ON = ("p2pnode.system.files", "p2pnode.system.user_files", "p2pnode.errors")
"""These modules block on behalf of their callers."""

_QUICK = {"getpid", "fspath", "urandom", "cpu_count", "sched_getaffinity", "getcwd", "strerror"}
_QUICK |= {"_path_normpath", "_path_splitroot_ex"}
"""These functions of the operating system wait for nothing."""

_WAITS = {"Condition.wait", "Thread.join", "Popen.wait"}
"""A wait for another thread or process goes through these. A plain lock is held only for a few instructions."""

_BLOCKS = re.compile(
    r"print|input|open|time\.sleep|(subprocess|shutil|fcntl|select|urllib|warnings)\..*|socket\.get(addrinfo|hostby.*)"
    r"|os\.(read|write|pread|pwrite|open|f?stat|f(data)?sync|system|wait.*|listdir|unlink|replace)"
    r"|.*\.(open|(read|write)_(text|bytes)|exists|is_(file|dir)|stat|glob|iterdir|unlink|mkdir|shutdown|drain"
    r"|load_verify_locations|load_cert_chain)"
)
"""A call that is spelled like this blocks, unless it is awaited."""

_ON_THE_LOOP = ("p2pnode.node.", "p2pnode.network.", "p2pnode.monitoring.")

_BEFORE_A_NODE = ("p2pnode.node.membership.founding", "p2pnode.node.membership.joining")
"""These have loops of their own, in commands that come before a node runs."""

_CALLBACKS = re.compile(r"NodeRuntime\.(?!move_on|__init__).*|.*Driver\.(keep|perform|batch_ended|take_vector)")
"""The loop calls these functions, beside the coroutines and the methods of asyncio's protocols."""


def _can_block(function):
    owner, name = getattr(function, "__self__", None), function.__name__
    if isinstance(owner, io.IOBase):
        return not isinstance(owner, io.BytesIO | io.StringIO) and name.startswith(("read", "write", "flush"))
    if isinstance(owner, socket.socket):
        return name.startswith(("connect", "recv", "send", "accept")) and owner.gettimeout() != 0
    match getattr(owner, "__name__", None):
        case "posix":
            return name not in _QUICK
        case "_socket":
            return name.startswith(("gethostby", "getaddrinfo", "getnameinfo"))
        case module:
            return module in ("fcntl", "select") or function in (print, input, open, time.sleep)


def _caller_of(frame):
    """Returns None for an import and for the start of a thread or job, which wait only for this process."""
    while frame is not None:
        module, name = frame.f_globals.get("__name__", ""), frame.f_code.co_qualname
        if module.startswith("importlib") or name in ("Thread.start", "ThreadPoolExecutor.submit"):
            return None
        if module.startswith("p2pnode.") and module not in _PASS_ON:
            return f"{module.removeprefix('p2pnode.')}:{name.partition('.<locals>')[0]}"
        frame = frame.f_back
    return None


@contextmanager
def observed():
    """Gives the blocking calls that this thread makes inside the block, by their caller."""
    found = defaultdict(set)

    def profile(frame, event, function):
        if event == "c_call" and _can_block(function):
            found[_caller_of(frame)].add(function.__name__)
        elif event == "call" and frame.f_code.co_qualname in _WAITS:
            found[_caller_of(frame)].add(frame.f_code.co_qualname)

    sys.setprofile(profile)
    try:
        yield found
    finally:
        sys.setprofile(None)
        found.pop(None, None)


@cache
def functions_of(module):
    """Returns the syntax of a module's functions and methods by name, and the origin of each name that it imports."""
    tree, functions = ast.parse(modules().get(module, "")), {}
    for node in tree.body:
        inner, owner = (node.body, f"{node.name}.") if isinstance(node, ast.ClassDef) else ([node], "")
        functions |= {owner + one.name: one for one in inner if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)}
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    return functions, {
        alias.asname or alias.name: (node.module, alias.name) for node in imports for alias in node.names
    }


def _calls(node):
    """Yields the calls that a function makes itself. A nested plain function is a job for a thread, or a callback."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Call) and not isinstance(node, ast.Await):
            yield ast.unparse(child.func)
        if not isinstance(child, ast.Lambda | ast.FunctionDef):
            yield from _calls(child)


def in_the_source(not_below):
    """Returns the blocking calls that the source shows, by their caller. It enters no function of `not_below`."""
    protocol = ("connection_made", "connection_lost", "data_received", "get_buffer", "buffer_updated", "eof_received")
    todo = [
        (module, name)
        for module in modules()
        if module.startswith(_ON_THE_LOOP) and not module.startswith(_BEFORE_A_NODE)
        for name, node in functions_of(module)[0].items()
        if isinstance(node, ast.AsyncFunctionDef) or name.endswith(protocol) or _CALLBACKS.fullmatch(name)
    ]
    seen, found = set(todo), defaultdict(set)
    for module, name in todo:
        functions, imported = functions_of(module)
        if (caller := f"{module.removeprefix('p2pnode.')}:{name}") in not_below:
            continue
        for call in _calls(functions[name]):
            first, dot, rest = call.partition(".")
            place, own = (module, name.partition(".")[0]) if first == "self" else imported.get(first, (module, first))
            if _BLOCKS.fullmatch(call) or place in _PASS_ON[:2]:
                found[caller].add(call)
            elif (callee := (place, own + dot + rest)) not in seen and callee[1] in functions_of(place)[0]:
                seen.add(callee)
                todo.append(callee)
    return found
