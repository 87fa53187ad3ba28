"""Rounds on one common state: the members agree on the updates that count, and all compute the same next state."""
