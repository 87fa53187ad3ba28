"""Loads code that is not part of p2pnode: a user's own files, and installed plug-ins."""
