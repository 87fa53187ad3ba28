"""Checks a real GPU for `p2pnode doctor --device`: it trains there and on the CPU, and compares results and speed."""
