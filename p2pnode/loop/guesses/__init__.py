"""Holds everything that `attach` guesses about a script that declares nothing. This folder is closed to new guesses."""
