"""Installed as `protocols`: the first release's names for `p2pnode.protocols`.

Its import also gives the present classes their former methods. p2pnode never imports it, so a user's own module of that
name can take its place.
"""

import sys
from importlib import import_module
from types import ModuleType

from p2pnode.compat.protocol_methods import add_former_methods

_MOVED = {"agreement": "averaging", "conviction": "evidence", "plain": "best_effort"}

_NAMES: dict[str, dict[str, str]] = {
    "agreement": {"Agreement": "AveragingAgreement"},
    "broadcast": {},
    "committee": {"NO_LIAR": "MEAN", "precision": "halvings_for_step"},
    "conviction": {"Convictions": "EvidencePool"},
    "effects": {
        "Accuse": "ReportFault",
        "Broadcast": "SendAll",
        "DigestEcho": "HeaderEcho",
        "Expect": "AcceptVector",
        "Fetch": "FetchVector",
        "Mix": "Aggregate",
        "Report": "WitnessReport",
        "Sighting": "UncertifiedHeader",
        "Stream": "SendVector",
    },
    "errors": {},
    "faults": {},
    "gather": {},
    "header": {"Claim": "SigningRequest"},
    "plain": {"Plain": "BestEffortBroadcast"},
    "protocol": {"Party": "Context"},
    "reliable": {"Reliable": "ReliableBroadcast"},
    "signed_echo": {"SignedEcho": "SignedEchoBroadcast"},
}


def _alias(name: str) -> ModuleType:
    present = vars(import_module(f"p2pnode.protocols.{_MOVED.get(name, name)}"))
    alias = sys.modules[f"{__name__}.{name}"] = ModuleType(f"{__name__}.{name}")
    vars(alias).update({key: value for key, value in present.items() if not key.startswith("_")})
    vars(alias).update({former: present[key] for former, key in _NAMES[name].items()})
    return alias


add_former_methods()
globals().update({name: _alias(name) for name in _NAMES})
