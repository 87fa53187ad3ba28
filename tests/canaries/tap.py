"""Records all that this process gives to TLS, and the kinds of things among it, in the folder that `TAP` names."""

import itertools
import json
import os
import ssl
from pathlib import Path

from p2pnode.network import codec
from p2pnode.network.channels import ControlChannel
from p2pnode.node.rounds.sections.section import Layout

TAP = "CANARY_TAP"

_numbers = itertools.count()


def _append(name, data):
    if folder := os.environ.get(TAP):
        with Path(folder, name).open("ab") as file:
            file.write(data)


def _note(sort, names):
    _append("kinds", "".join(f"{sort}:{name}\n" for name in names).encode())


def _write(connection, data, write=ssl.SSLObject.write):
    """Each connection gets a file, so that nothing else comes between two pieces of a record."""
    count = write(connection, data)
    name = vars(connection).setdefault("tapped", f"{os.getpid()}-{next(_numbers)}.sent")
    _append(name, bytes(data)[:count])
    return count


def _send(channel, data, send=ControlChannel.send):
    message = codec.decode(data)
    _note("message", [codec.KINDS[type(message)]])
    if isinstance(message, codec.RoundMessage):
        _note("message", [codec.BODY_KINDS[type(message.body)]])
    if isinstance(message, codec.Described):
        _note("description", json.loads(message.document))
    send(channel, data)


def _lay_out(layout, sections, lay_out=Layout.__init__):
    _note("section", [section.name for section in sections if any(section.lengths.values())])
    lay_out(layout, sections)


ssl.SSLObject.write, ControlChannel.send, Layout.__init__ = _write, _send, _lay_out
