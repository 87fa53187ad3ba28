"""Holds the one account of each peer's and the run's state, from which `status`, `doctor` and the warnings speak.

`state` has the facts, and `advice` turns them into a cause and a remedy. Code that sees a symptom, such as a closed
port or a missing vector, asks `advice` for its words. So no remedy contradicts what the node knows.
"""
