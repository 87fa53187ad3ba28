"""What a check finds, in one form for the terminal, the log and `--json`."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, Self

from p2pnode.errors import ConfigError, with_remedy

Verdict = Literal["good", "note", "bad"]

_REMEDY = ". Remedy: "


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    Args:
        code: stays the same in later releases, so scripts may compare it: `policy.epsilon`.
        verdict: "good", "note" (the node can run) or "bad" (it cannot or must not, or not with its peers).
        text: the cause, without a full stop.
        remedy: what this site's owner can do about it, if anything.
        about: the member or file that it concerns, if the check is made for several.
        former_code: the less specific code that earlier releases gave this finding, or empty if it is unchanged.
    """

    code: str
    verdict: Verdict
    text: str
    remedy: str = ""
    about: str = ""
    former_code: str = ""

    @classmethod
    def of(cls, code: str, verdict: Verdict, message: object, about: str = "") -> Self:
        """From an error, or any message that has its remedy last."""
        text, _, remedy = str(message).partition(_REMEDY)
        return cls(code, verdict, text, remedy, about)

    @property
    def check(self) -> str:
        """The code's first part, and what it is about."""
        return f"{self.code.partition('.')[0]} {self.about}".strip()

    @property
    def message(self) -> str:
        return with_remedy(self.text, self.remedy)

    def as_json(self) -> dict[str, str]:
        fields = {key: getattr(self, key) for key in ("check", "verdict", "message", "code", "text", "remedy")}
        return fields | ({"former_code": self.former_code} if self.former_code else {})

    def __str__(self) -> str:
        return f"{self.message} [{self.code}]"


class Refusal(ConfigError):
    """Raises bad findings as one error, whose message has a line for each.

    The error's `code` and `remedy` are those of its last finding, and its `text` is all that comes before this remedy.
    """

    def __init__(self, *findings: Finding) -> None:
        *earlier, last = findings
        super().__init__("\n".join([*map(str, earlier), last.text]), code=last.code, remedy=last.remedy)
        self.args = self.findings = findings

    def reworded(self, text: str, remedy: str | None = None) -> ConfigError:  # type: ignore[override]
        """Return a plain error, since the new text no longer consists of the findings."""
        remedy = f"{self.remedy} [{self.code}]" if remedy is None and self.remedy else remedy
        return ConfigError(text, code=self.code, remedy=remedy or "")

    def __str__(self) -> str:
        return "\n".join(map(str, self.findings))


def unless_bad(findings: Iterable[Finding]) -> list[Finding]:
    """The findings, if none is bad.

    Raises:
        Refusal: of the bad ones.
    """
    found = list(findings)
    if bad := [one for one in found if one.verdict == "bad"]:
        raise Refusal(*bad)
    return found
