"""Encodes and decodes the members' updates, with the same bits on every machine. `p2pnode.defence` aggregates them.

An update is the change of the model that a member sends in a round. `payload` and `codecs` define its bytes, and
`feedback` carries its rounding error along. `kernels`, `decoding`, `products` and `folding` hold the compiled loops.
`chain` and `differences` encode the models of `trimmed`.
"""
