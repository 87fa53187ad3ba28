"""Creates a network, and changes its members and settings."""
