"""The protocols that nodes run with each other. They use no I/O, no clock, no torch and no global randomness.

Each protocol takes messages and returns an ordered list of effects: requests to its caller, such as "send this
message". So a real node and the simulator run the same code. The protocols handle only the digests (hashes) of vectors.
The caller transfers the vectors and reports their arrival.

A reader should begin with `committee`, which defines all quorums, and `header`, which defines what members sign.
"""
