"""The founder's roll: a seat for each other site, and the answer to each request. It has no clock and no I/O.

An invitation is used up when a site accepts with it: from then on its seat answers that site's key alone. Reading the
offer uses up nothing. An acceptance holds for the terms that the site saw, so new terms need a new one.
"""

import hmac
import secrets
from collections.abc import Callable, Collection, Sequence
from typing import Annotated, Any

from pydantic import Field

from p2pnode.config.genesis import Digest, Genesis, Member, Name
from p2pnode.config.settings import Settings
from p2pnode.errors import ConfigError
from p2pnode.node.membership.founding.invitation import SECRET_BYTES
from p2pnode.node.membership.founding.messages import MEMBERS_SECRET, Kind, Refusal, Reply, Request
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.node.membership.network_creation import genesis_of


class Seat(Settings):
    """One site's place in the network.

    Args:
        expires: seconds since the epoch, until which a site can take it.
        card: of the site that took it.
        accepted: the digest of the terms that it accepted last.
        confirmed: whether it has stored the final genesis.
    """

    name: Name
    secret: Annotated[str, Field(pattern=r"^[0-9a-f]{32}$", repr=False)] = MEMBERS_SECRET.hex()
    expires: int = 0
    card: Member | None = None
    accepted: Digest | None = None
    confirmed: bool = False

    def is_expired(self, now: float) -> bool:
        return self.card is None and now >= self.expires

    @property
    def is_of_member(self) -> bool:
        return self.secret == MEMBERS_SECRET.hex()


class Memory(Settings):
    """What the founder keeps over a restart.

    Args:
        terms: the digest of the last offer.
        final: the genesis, once all have accepted.
    """

    terms: Digest | None = None
    seats: Annotated[tuple[Seat, ...], Field(strict=False)] = ()
    final: dict[str, Any] | None = None

    def inviting(
        self, terms: Terms, names: Sequence[str], renew: Collection[str], now: float, valid_s: float
    ) -> "Memory":
        """With a seat for each of these sites. Open invitations stay valid, unless they are to be renewed."""
        if self.final is not None and self.terms == terms.digest and not renew:
            return self
        kept = {
            seat.name: seat
            for seat in (self.seats if self.final is None else ())
            if not (seat.is_of_member or seat.is_expired(now) or seat.name in renew)
        }
        seats = (
            kept.get(name) or Seat(name=name, secret=secrets.token_hex(SECRET_BYTES), expires=int(now + valid_s))
            for name in names
        )
        return Memory(terms=terms.digest, seats=tuple(seats))

    def proposing(self, terms: Terms, members: Sequence[Member]) -> "Memory":
        """With a seat for each of these members."""
        seats = tuple(Seat(name=member.name, card=member) for member in members)
        same = [(seat.card, seat.secret) for seat in self.seats] == [(seat.card, seat.secret) for seat in seats]
        return self if same and self.terms == terms.digest else Memory(terms=terms.digest, seats=seats)


class Roll:
    """Answers requests.

    Args:
        founder: its public key.
        save: stores the memory durably. It is called before any reply that depends on it.
        tell: receives a site's name and what it did: "reads", "accepted" or "confirmed".
    """

    def __init__(
        self,
        terms: Terms,
        founder: bytes,
        memory: Memory,
        save: Callable[[Memory], None],
        tell: Callable[[str, str], None],
    ) -> None:
        self.terms, self.memory = terms, memory
        self._digest, self._founder, self._save, self._tell = terms.digest, founder, save, tell

    @property
    def final(self) -> Genesis | None:
        return None if self.memory.final is None else Genesis.checked(self.memory.final, "the roll")

    @property
    def undecided(self) -> tuple[str, ...]:
        return tuple(seat.name for seat in self.memory.seats if seat.accepted != self._digest)

    @property
    def unconfirmed(self) -> tuple[str, ...]:
        return tuple(seat.name for seat in self.memory.seats if not seat.confirmed)

    def expired(self, now: float) -> list[str]:
        return [seat.name for seat in self.memory.seats if seat.is_expired(now)]

    def seat_of(self, request: Request, now: float) -> Seat | Refusal:
        """The seat to which a request has the right, or why it has none."""
        if not request.is_signed_for(self._founder):
            return "unknown"
        for seat in self.memory.seats:
            if not hmac.compare_digest(seat.secret, request.secret):
                continue
            if seat.card is None:
                return "expired" if seat.is_expired(now) else seat
            if seat.card.public_key == request.key:
                return seat
            if not seat.is_of_member:
                return "used"
        return "unknown"

    def answer(self, request: Request, now: float) -> Reply:
        seat = self.seat_of(request, now)
        if not isinstance(seat, Seat):
            return Reply(refusal=seat)
        if request.kind == "offer":
            self._tell(seat.name, "reads")
            draft = self.terms.draft.model_dump(mode="json")
            return Reply(genesis=draft, start_bytes=self.terms.start_bytes, start_digest=self.terms.start_digest)
        if request.terms != self._digest:
            return Reply(refusal="changed")
        if request.kind == "accept":
            return self._accept(seat, request)
        if request.kind == "confirm" and self.memory.final is not None and not seat.confirmed:
            self._update(self._with(seat.model_copy(update={"confirmed": True})))
            self._tell(seat.name, "confirmed")
        return self.progress(request.kind)

    def progress(self, kind: Kind) -> Reply:
        """The present answer to a request of this kind that was granted."""
        if kind == "accept":
            return Reply(genesis=self.memory.final, waiting=self.undecided)
        return Reply(waiting=self.unconfirmed)

    def _accept(self, seat: Seat, request: Request) -> Reply:
        card = seat.card if seat.is_of_member else request.card
        if card is None or (card.name, card.public_key) != (seat.name, request.key):
            return Reply(refusal="card")
        if self.memory.final is None and (seat.card, seat.accepted) != (card, self._digest):
            memory = self._with(seat.model_copy(update={"card": card, "accepted": self._digest}))
            try:
                genesis = self._genesis(memory)
            except ConfigError:
                return Reply(refusal="card")
            if all(one.accepted == self._digest for one in memory.seats):
                memory = memory.model_copy(update={"final": genesis.model_dump(mode="json")})
            self._update(memory)
            self._tell(seat.name, "accepted")
        return self.progress("accept")

    def _genesis(self, memory: Memory) -> Genesis:
        """The draft with the known cards. Its `deal` is new, since no member may know it before all have keys."""
        draft, cards = self.terms.draft, {seat.name: seat.card for seat in memory.seats}
        members = [(cards.get(member.name) or member).model_dump() for member in draft.members]
        return genesis_of(draft.model_dump(), members)

    def _with(self, seat: Seat) -> Memory:
        seats = tuple(seat if one.name == seat.name else one for one in self.memory.seats)
        return self.memory.model_copy(update={"seats": seats})

    def _update(self, memory: Memory) -> None:
        self._save(memory)
        self.memory = memory
