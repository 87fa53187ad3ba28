"""The development tools that the first release ran with `python -m`."""
