"""The first release's methods, fields and keywords of the protocol classes. Only `import protocols` adds them."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from p2pnode.compat import former_fields, former_keywords
from p2pnode.protocols import committee
from p2pnode.protocols.averaging import AveragingAgreement
from p2pnode.protocols.broadcasts.broadcast import Broadcast
from p2pnode.protocols.evidence import EvidencePool
from p2pnode.protocols.gather import Gather
from p2pnode.protocols.header import SigningRequest, Slot
from p2pnode.protocols.protocol import Context, Protocol

_OF_GATHERS = {"here": "received_from", "restate": "replay"}

METHODS: dict[type, dict[str, str]] = {
    Protocol: {
        "arrived": "payload_received",
        "claims": "pending_signatures",
        "unusable": "payload_invalid",
        "resume": "retransmit",
        "close": "finalize",
    },
    AveragingAgreement: {**_OF_GATHERS, "entered": "last_proposed_slot", "mixed": "aggregated"},
    Broadcast: {"mine": "is_origin"},
    committee.Committee: {"one_honest": "ready_amplification_quorum"},
    Context: {"admits": "accepts"},
    EvidencePool: {"found": "add", "resume": "retransmit"},
    Gather: _OF_GATHERS,
    Slot: {"place": "slot_key"},
}


class _FormerSigner:
    """A caller's signer of the first release, with the present methods too."""

    def __init__(self, signer: object) -> None:
        self._signer = signer

    def __getattr__(self, name: str) -> object:
        return getattr(self._signer, {"reserve": "promise", "reserved": "promised"}.get(name, name))


def add_former_methods() -> None:
    """Callers may use the former names. Their own protocols and signers may implement them."""
    for cls in METHODS:
        _share_methods(cls)
    former_fields(committee.Bound)
    former_fields(SigningRequest)
    patches: list[tuple[object, str, object]] = [
        (committee, "gathering", former_keywords(committee.gathering, "Bound")),
        (committee.Committee, "echo_broadcast_lives", property(lambda of: of.gather_quorum >= of.echo_quorum)),
        (Protocol, "__init_subclass__", classmethod(_share_in_subclass)),
        (Context, "__init__", _adapting_signer(Context.__init__)),
    ]
    for owner, name, value in patches:
        setattr(owner, name, value)


def _share_methods(cls: type) -> None:
    """Each method that a class or its subclasses define under one name gets the other name too."""
    for base, names in METHODS.items():
        for pair in names.items() if issubclass(cls, base) else ():
            for name, other in (pair, pair[::-1]):
                if name in vars(cls) and other not in vars(cls):
                    setattr(cls, other, vars(cls)[name])
    subclasses: list[type] = type.__subclasses__(cls)
    for subclass in subclasses:
        _share_methods(subclass)


def _share_in_subclass(cls: Any, /, **keywords: object) -> None:  # noqa: ANN401
    super(Protocol, cls).__init_subclass__(**keywords)
    _share_methods(cls)


def _adapting_signer(construct: Callable[..., None]) -> Callable[..., None]:
    @wraps(construct)
    def construct_with_any_signer(party: Context, *arguments: Any, **keywords: Any) -> None:  # noqa: ANN401
        construct(party, *arguments, **keywords)
        if hasattr(signer := party.signer, "promise") and not hasattr(signer, "reserve"):
            object.__setattr__(party, "signer", _FormerSigner(signer))

    return construct_with_any_signer
