"""One node: the core that decides, and the runtime that acts."""

from p2pnode import compat

__getattr__ = compat.former_exports(__name__)
