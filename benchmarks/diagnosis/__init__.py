"""Measures who is told what, in networks of unlike sites of which one may have a fault."""
