"""This package holds what a site owns and decides alone: its home folder, its `node.toml`, its policy and its
consent.
"""
