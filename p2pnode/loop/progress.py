"""Shows why a script waits for its node, on a terminal that otherwise has only warnings."""

import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from p2pnode.user_text import printable


class Progress:
    """Prints the events that a node logs every few seconds of a long start or transfer.

    Attributes:
        starting: whether the loop waits for its first round.
    """

    def __init__(self, *, shown: bool) -> None:
        self.starting = True
        self._shown = shown

    def note(self, event: Mapping[str, Any]) -> None:
        """Take an event of the log, in any thread."""
        if self._shown and (text := self._text(event)):
            with suppress(OSError):  # the terminal has hung up
                print(f"p2pnode: {printable(text)}", file=sys.stderr, flush=True)

    def _text(self, event: Mapping[str, Any]) -> str | None:
        match event:
            case {"event": "starting", "doing": doing, "seconds": seconds}:
                return f"starting for {seconds} s: {doing}"
            case {"event": "working", "doing": str(doing)} if self.starting or doing.startswith("receives"):
                return doing
            case {"event": "waiting", "waiting_for": peers} if self.starting:
                return f"waits for {', '.join(peers) or 'its peers'}"
        return None
