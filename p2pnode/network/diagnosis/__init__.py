"""This package checks whether a site can reach its peers and be reached by them, for `p2pnode doctor`."""
