"""The founder's roll: a seat for each other site, and the answer to each request. It has no clock and no I/O.

An invitation is used up when a site accepts with it: from then on its seat answers that site's key alone. Reading the
offer uses up nothing. An acceptance holds for the terms that the site saw, so new terms need a new one.

A key has one seat. A site that has used another site's invitation by mistake gives it back by accepting with its own.
"""

import hmac
import secrets
from collections.abc import Callable, Collection, Sequence
from typing import Annotated

from pydantic import Field

from p2pnode.config.genesis import Digest, Genesis, Member, Name
from p2pnode.config.settings import Settings
from p2pnode.errors import ConfigError
from p2pnode.node.membership.founding.draw import Ticket, deal_of, lot_of, pledge_of
from p2pnode.node.membership.founding.invitation import SECRET_BYTES
from p2pnode.node.membership.founding.messages import MEMBERS_SECRET, Kind, Refusal, Reply, Request
from p2pnode.node.membership.founding.regrouping import Regrouping
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.node.membership.network_creation import genesis_of


class Seat(Settings):
    """One site's place in the network.

    Args:
        expires: seconds since the epoch, until which a site can take it.
        card: of the site that took it.
        accepted: the digest of the terms that it accepted last.
        confirmed: whether it has stored the final genesis.
        pledge, share: its part in the draw, if the network has circles.
    """

    name: Name
    secret: Annotated[str, Field(pattern=r"^[0-9a-f]{32}$", repr=False)] = MEMBERS_SECRET.hex()
    expires: int = 0
    card: Member | None = None
    accepted: Digest | None = None
    confirmed: bool = False
    pledge: Digest | None = None
    share: Digest | None = None

    def is_expired(self, now: float) -> bool:
        return self.card is None and now >= self.expires

    def was_taken_by(self, key: str) -> bool:
        """Returns whether this public key has used the seat's invitation."""
        return not self.is_of_member and self.card is not None and self.card.public_key == key

    @property
    def is_of_member(self) -> bool:
        return self.secret == MEMBERS_SECRET.hex()


class Memory(Settings):
    """What the founder keeps over a restart.

    Args:
        terms: the digest of the last offer.
        final: the genesis, once all have accepted.
        ticket: the founder's part in the draw, once all have accepted a network with circles.
        regrouping, before: what a proposal changes of the members, and their cards until then.
    """

    terms: Digest | None = None
    seats: Annotated[tuple[Seat, ...], Field(strict=False)] = ()
    final: dict[str, object] | None = None
    ticket: Ticket | None = None
    regrouping: Regrouping | None = None
    before: Annotated[tuple[Member, ...], Field(strict=False)] = ()

    @property
    def shares(self) -> tuple[str, ...]:
        """Those that are known, in the order of the draw."""
        return () if self.ticket is None else (self.ticket.share, *(seat.share for seat in self.seats if seat.share))

    def inviting(
        self, terms: Terms, names: Sequence[str], renew: Collection[str], now: float, valid_s: float
    ) -> Memory:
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
        return self._seating(terms, tuple(seats))

    def proposing(self, terms: Terms, members: Sequence[Member], invited: Sequence[Seat] = ()) -> Memory:
        """With a seat for each of these members, and these seats of invited sites."""
        seats = (*(Seat(name=member.name, card=member) for member in members), *invited)
        return self._seating(terms, seats)

    def _seating(self, terms: Terms, seats: tuple[Seat, ...]) -> Memory:
        same = [(seat.card, seat.secret) for seat in self.seats] == [(seat.card, seat.secret) for seat in seats]
        if same and self.terms == terms.digest:
            return self
        memory = Memory(terms=terms.digest, seats=seats)
        return memory if self.ticket is None else memory.undrawn()

    def undrawn(self) -> Memory:
        """Without a draw that has begun. Its shares may be known, so every site must accept again, with a new one."""
        seats = tuple(seat.model_copy(update={"accepted": None, "pledge": None, "share": None}) for seat in self.seats)
        return self.model_copy(update={"seats": seats, "ticket": None})


class Roll:
    """Answers requests.

    Args:
        founder: its public key.
        save: stores the memory durably. It is called before any reply that depends on it.
        tell: receives a site's name and what it did: "reads", "accepted", "vacated" or "confirmed".
        has_had: whether the founder has had this experiment. Sites that return with their keys can make a proposal one.
        compare: receives a site's name and its request about their past, and gives the founder's.
    """

    def __init__(
        self,
        terms: Terms,
        founder: bytes,
        memory: Memory,
        save: Callable[[Memory], None],
        tell: Callable[[str, str], None],
        has_had: Callable[[Genesis], bool] = lambda _: False,
        compare: Callable[[str, Request], dict[str, int]] = lambda *_: {},
    ) -> None:
        self.terms, self.memory, self._has_had, self._compare = terms, memory, has_had, compare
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

    def close_if_alone(self) -> None:
        """Make the genesis of a founder without other sites final. No request would."""
        if not self.memory.seats and self.memory.final is None:
            self._update(self._drawn(self._closed(self.memory, self._genesis(self.memory))))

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
        was_member = any(member.public_key == request.key for member in self.memory.before)
        return "left-out" if was_member and request.secret == MEMBERS_SECRET.hex() else "unknown"

    def answer(self, request: Request, now: float) -> Reply:
        seat = self.seat_of(request, now)
        if not isinstance(seat, Seat):
            return Reply(refusal=seat)
        if request.kind == "offer":
            self._tell(seat.name, "reads")
            return self._offer()
        if request.terms != self._digest:
            return Reply(refusal="changed")
        if request.kind == "past":
            return Reply(past=self._compare(seat.name, request))
        if request.kind == "accept":
            return self._accept(seat, request)
        if request.kind == "reveal":
            return self._reveal(seat, request)
        if request.kind == "confirm" and self.memory.final is not None and not seat.confirmed:
            self._update(_with(self.memory, seat.model_copy(update={"confirmed": True})))
            self._tell(seat.name, "confirmed")
        return self.progress(request.kind)

    def progress(self, kind: Kind) -> Reply:
        """The present answer to a request of this kind that was granted."""
        memory = self.memory
        if kind not in ("accept", "reveal"):
            return Reply(waiting=self.unconfirmed)
        if memory.ticket is None:
            return Reply(genesis=memory.final, waiting=self.undecided)
        if kind == "accept":
            return Reply(lot=memory.ticket.lot)
        if memory.final is None:
            return Reply(waiting=tuple(seat.name for seat in memory.seats if seat.share is None))
        return Reply(genesis=memory.final, shares=memory.shares)

    def _offer(self) -> Reply:
        """In the end it has all cards, since a member that repeats its command may know them already."""
        terms = self.terms
        final = self.memory.final if terms.running is None else None
        return Reply(
            genesis=final or terms.draft.model_dump(mode="json"),
            start_bytes=terms.start_bytes,
            start_digest=terms.start_digest,
            renewed=terms.renewed,
            relays=terms.relays,
            running=None if terms.running is None else terms.running.model_dump(mode="json"),
        )

    def _accept(self, seat: Seat, request: Request) -> Reply:
        card = seat.card if seat.is_of_member else request.card
        if card is None or (card.name, card.public_key) != (seat.name, request.key):
            return Reply(refusal="card")
        if (request.pledge is None) != (self.terms.draft.deal is None):
            return Reply(refusal="version")
        taken = seat.model_copy(update={"card": card, "accepted": self._digest, "pledge": request.pledge})
        if self.memory.final is None and taken != seat:
            memory = self.memory if self.memory.ticket is None else self.memory.undrawn()
            memory = _with(memory, taken.model_copy(update={"share": None}))
            vacated = [one for one in memory.seats if one.name != seat.name and one.was_taken_by(request.key)]
            for one in vacated:
                memory = _with(memory, Seat(name=one.name, secret=one.secret, expires=one.expires))
            try:
                genesis = self._genesis(memory)
            except ConfigError:
                return Reply(refusal="card")
            if memory.regrouping is not None and self._has_had(genesis):
                return Reply(refusal="repeated")
            if all(one.accepted == self._digest for one in memory.seats):
                memory = self._closed(memory, genesis)
            self._update(memory)
            for one in vacated:
                self._tell(one.name, "vacated")
            self._tell(seat.name, "accepted")
        return self.progress("accept")

    def _closed(self, memory: Memory, genesis: Genesis) -> Memory:
        """All have accepted. The genesis is final, unless its circles are still to be drawn."""
        if genesis.deal is None:
            return memory.model_copy(update={"final": genesis.model_dump(mode="json")})
        ticket = Ticket.new(self._digest)
        lot = lot_of(genesis, [pledge_of(ticket.share), *(seat.pledge or "" for seat in memory.seats)])
        return memory.model_copy(update={"ticket": ticket.model_copy(update={"lot": lot})})

    def _reveal(self, seat: Seat, request: Request) -> Reply:
        ticket = self.memory.ticket
        if ticket is None or request.lot != ticket.lot or pledge_of(request.share or "") != seat.pledge:
            return Reply(refusal="redrawn")
        if seat.share is None:
            self._update(self._drawn(_with(self.memory, seat.model_copy(update={"share": request.share}))))
        return self.progress("reveal")

    def _drawn(self, memory: Memory) -> Memory:
        """With the final genesis, if a draw has all its shares."""
        if memory.ticket is None or not all(seat.share for seat in memory.seats):
            return memory
        genesis = self._genesis(memory).model_copy(update={"deal": deal_of(memory.shares)})
        return memory.model_copy(update={"final": genesis.model_dump(mode="json")})

    def _genesis(self, memory: Memory) -> Genesis:
        """The draft with the known cards."""
        draft, cards = self.terms.draft, {seat.name: seat.card for seat in memory.seats}
        members = [cards.get(member.name) or member for member in draft.members]
        if self.terms.running is None:
            return genesis_of(draft.model_dump(), [member.model_dump() for member in members])
        for card in filter(None, cards.values()):
            is_known = any(one.public_key == card.public_key for one in self.terms.running.members)
            if is_known or (card.address is not None and [one.address for one in members].count(card.address) > 1):
                raise ConfigError("a member has this key or address", code="card.key-or-address-taken")
        return Genesis.checked(draft.model_dump() | {"members": [one.model_dump() for one in members]}, "the card")

    def _update(self, memory: Memory) -> None:
        self._save(memory)
        self.memory = memory


def _with(memory: Memory, seat: Seat) -> Memory:
    return memory.model_copy(update={"seats": tuple(seat if one.name == seat.name else one for one in memory.seats)})
