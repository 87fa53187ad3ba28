"""The version of p2pnode. The build reads it here."""

__version__ = "1.2.0"
