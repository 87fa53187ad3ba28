"""Divides the payload that a member sends in a round into sections, each with its own bytes and its own state.

`section.py` defines what a section does, and `listing.py` is the one list of them, for real and simulated nodes. To add
something to the rounds, write a `Section`, and append it to that list if a setting in `RoundTerms` asks for it. It is
then signed, agreed on, saved and restored with the rest.

The list's order is the order of the bytes, so an existing genesis must keep its sections and their order. A new section
needs no new wire version: the protocol knows only a payload's length, and earlier releases refuse the new setting.
"""
