"""The processes that measurements start, and the meters that they share. No module here defines a command."""
