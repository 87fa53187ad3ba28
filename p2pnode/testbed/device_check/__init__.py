"""Checks a real GPU for `p2pnode doctor --device`: it trains there and on the CPU, and compares results and speed."""

REPORT_IT = "report it as a bug, with this whole report"
"""This is the remedy of a check that fails."""
