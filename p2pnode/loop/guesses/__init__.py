"""Everything that `attach` guesses about a script which declares nothing. This folder is closed to new guesses."""
