"""What the commands print for people: tables, and progress while they run."""
