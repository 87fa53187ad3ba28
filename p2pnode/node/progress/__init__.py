"""Keeps training going: when a node waits, skips or resynchronises, and whether its run did its work."""
