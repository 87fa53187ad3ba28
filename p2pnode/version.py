"""The version of p2pnode. The build reads it here."""

__version__ = "2.1.0"
