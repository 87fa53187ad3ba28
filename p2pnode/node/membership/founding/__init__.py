"""Brings sites to one genesis without mailed files: by invitations, or by a proposal among the members.

    invitation.py   the string that a site receives
    terms.py        what a site agrees to, and whether a genesis keeps to that
    messages.py     what a site and the founder send each other, and its bounds
    roll.py         the founder's decisions and memory: who may join, and who has agreed
    host.py         the founder's side of the connections
    guest.py        a site's side
    draw.py         how all sites together draw the circles
    regrouping.py   how the members of the next experiment differ from the present ones
    proposals.py    how a member finds the proposer of the next experiment, who acts as its founder
    homes.py        what both write to their homes

A site asks for the offer, checks it, and accepts it with its card. Once all have accepted, each gets the genesis and
confirms that it has stored it. Every request has a connection of its own and can be repeated.

A member that invites a site into a running network acts as a founder, too. Its offer is the network after the change.
"""
