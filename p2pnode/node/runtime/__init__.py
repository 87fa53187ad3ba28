"""Builds a node from its home, and performs what its core decides: asyncio, threads, disk and signals."""
