"""Implements the rounds of the recipe `consensus`, in which all members keep one common state.

In each round, the members agree on the updates that count, and all compute the same next state from them. The *state*
is mainly the common model. `sequence.Rounds` is the entry point.
"""
