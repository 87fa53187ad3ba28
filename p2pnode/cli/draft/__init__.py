"""The options that describe a new network. The commands of `found` and `study` share them."""
