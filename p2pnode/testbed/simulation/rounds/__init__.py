"""Simulates recipes whose steps are rounds on one common state."""
