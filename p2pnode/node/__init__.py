"""One node: the core that decides, and the runtime that acts.

`admission` decides whether a home may enter a network, and `runtime` builds a node from its home and runs it.
`steps` and `rounds` are the two engines. Each decides in `*_engine`, acts in the event loop in `*_driver`, and computes
in a thread in `*_worker`.
"""
