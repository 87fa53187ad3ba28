"""Counts who was told what. It reads only findings, so it can count the runs of any release."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from benchmarks.diagnosis.networks import FAULTS, NetworkPlan
from benchmarks.diagnosis.runs import SiteOutcome
from p2pnode.config.class_shares import SKEWED_LABELS

HARM = 5
"""A fault is harmful if it costs any site so many points, also the faulty one."""

_OF_DATA = (
    "account.",
    "usage.trimmed-away",
    "verdict.worse-than-local",
    "run.data",
    "run.statistics-differ",
    "run.inputs-differ",
)
"""Findings with these codes say that a site's data or updates are unlike the others'."""

_NAMING = (*_OF_DATA, "verdict.", "run.peer-rarely-counts")
"""Other findings name a peer only because a busy machine has delayed it."""


@dataclass(frozen=True, slots=True)
class Trial:
    """The outcome of a network, and that of its twin without the fault."""

    plan: NetworkPlan
    sites: Sequence[SiteOutcome]
    twin: Sequence[SiteOutcome]

    @property
    def fault(self) -> str | None:
        return None if self.plan.faulty is None else self.plan.sites[self.plan.faulty].fault

    @property
    def is_harmful(self) -> bool:
        return any(sound.points - site.points >= HARM for site, sound in zip(self.sites, self.twin, strict=True))

    @property
    def named(self) -> set[int]:
        """Returns the sites that more than half of their peers name in a finding."""

        def peers_naming(site: SiteOutcome) -> int:
            told = (" ".join(_messages(peer, _NAMING)) for peer in self.sites if peer is not site)
            return sum(site.name in re.findall(r"\w+", text) for text in told)

        return {index for index, site in enumerate(self.sites) if 2 * peers_naming(site) > len(self.sites) - 1}

    def has(self, *codes: str) -> bool:
        return any(_messages(site, codes) for site in self.sites)


def _messages(site: SiteOutcome, codes: tuple[str, ...]) -> list[str]:
    """The note on skewed labels is left out. It only counts a site's own labels, and reports no fault."""
    return [text for code, text in site.findings if code.startswith(codes) and not text.startswith(SKEWED_LABELS)]


@dataclass(frozen=True, slots=True)
class Row:
    """Each figure is a number of networks.

    Args:
        named: Of the harmful ones, those in which the peers name the faulty site.
        sound_site_named: Those in which the peers name another site, if only because the model is bad there.
        data_warning, verdict, failed: Those in which that holds at any site.
    """

    fault: str
    networks: int
    harmful: int
    named: int
    sound_site_named: int
    data_warning: int
    verdict: int
    failed: int


def count(trials: Sequence[Trial]) -> Iterator[Row]:
    """Yields a row for each kind of fault, one for all of them, and one for the faultless networks."""
    groups = {fault: [one for one in trials if one.fault == fault] for fault in FAULTS}
    groups |= {"any": [one for one in trials if one.fault], "none": [one for one in trials if not one.fault]}
    for fault, group in groups.items():
        harmful = [one for one in group if one.is_harmful]
        yield Row(
            fault,
            len(group),
            len(harmful),
            named=sum(one.plan.faulty in one.named for one in harmful),
            sound_site_named=sum(bool(one.named - {one.plan.faulty}) for one in group),
            data_warning=sum(one.has(*_OF_DATA) for one in group),
            verdict=sum(one.has("verdict.") for one in group),
            failed=sum(any(site.failed for site in one.sites) for one in group),
        )
