"""Logs a warning for each member that stands out."""

from p2pnode.findings import Finding
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.members.words import findings_of
from p2pnode.outputs.account import AccountJson

SETTLED_AFTER_S = 60.0
"""Before the end of the run, a member must stand out for so long. Early figures rest on few steps."""


class Announcer:
    """Warns of a member at most once during the run, and again at its end if the member then stands out."""

    def __init__(self, me: str, log: Log) -> None:
        self._me, self._log = me, log
        self._since: dict[str, float] = {}
        self._warned: set[str] = set()

    def update(self, account: AccountJson, now: float) -> None:
        found = findings_of(account, self._me, finished=False)
        self._since = {name: self._since.get(name, now) for name in found.keys() - self._warned}
        for name, since in self._since.items():
            if now - since >= SETTLED_AFTER_S:
                self._warned.add(name)
                self._warn(found[name])

    def conclude(self, account: AccountJson) -> None:
        for finding in findings_of(account, self._me, finished=True).values():
            self._warn(finding)

    def _warn(self, finding: Finding) -> None:
        self._log.warning("stands out", code=finding.code, reason=finding.message)
