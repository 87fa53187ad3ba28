"""Checks a site's routes to its peers, for `p2pnode doctor`."""
