"""The broadcasts, by which one member sends a vector to all others. They differ in what a Byzantine origin can do."""
