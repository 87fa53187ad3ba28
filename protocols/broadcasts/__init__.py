"""Implements the broadcasts, by which one member, the origin, sends a vector to all others.

They differ in what a Byzantine origin can do. Under `best_effort` and `shown`, it can make honest members deliver
different vectors. Under `signed_echo` and `direct_echo`, it can only make some of them deliver nothing. Under
`reliable`, all honest members deliver the same vector, or none does.
"""
