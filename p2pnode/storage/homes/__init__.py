"""Manages whole homes: it lists, begins and deletes their runs, and moves a home to another machine."""
