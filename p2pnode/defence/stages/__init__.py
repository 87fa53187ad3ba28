"""The stages of the defaults. None of them reads the name of a rule."""
