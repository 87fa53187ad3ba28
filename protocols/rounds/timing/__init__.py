"""Decides how long a member waits, and for whom. These decisions affect speed, but never safety."""
