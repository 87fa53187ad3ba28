"""The variants that a genesis can state, but that are no default of a new network.

They are frozen, because an existing genesis keeps its results. `tests/releases/test_defence_bits.py` pins their bits.
Before you change a stage that they use, copy it here.
"""
