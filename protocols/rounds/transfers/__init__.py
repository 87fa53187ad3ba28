"""Moves the bytes of updates and states between members, and limits what each peer may request."""
