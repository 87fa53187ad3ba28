"""This package manages a node's home folder: it lists, begins and deletes runs, and moves it to another machine."""
