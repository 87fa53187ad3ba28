"""Shows why a script waits for its node, and what `attach` guessed, beside the warnings."""

import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from p2pnode.system.user_text import printable


@dataclass
class Progress:
    """Prints these events of the log, if `shown`. It is `starting` while the loop waits for its first round."""

    shown: bool
    starting: bool = True

    def note(self, event: Mapping[str, Any]) -> None:
        """Take an event of the log, in any thread."""
        if self.shown and (text := self._text(event)):
            with suppress(OSError):  # the terminal has hung up
                print(f"p2pnode: {printable(text)}", file=sys.stderr, flush=True)

    def _text(self, event: Mapping[str, Any]) -> str | None:
        match event:
            case {"event": "starting", "doing": doing, "seconds": seconds}:
                return f"starting for {seconds} s: {doing}"
            case {"event": "working", "doing": str(doing)} if self.starting or doing.startswith("receives"):
                return doing
            case {"event": "guessed", "note": str(text)}:
                return text
            case {"event": "waiting", "waiting_for": peers} if self.starting:
                return f"waits for {', '.join(peers) or 'its peers'}"
        return None
