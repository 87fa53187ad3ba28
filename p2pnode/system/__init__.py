"""This package handles files, text and signals, which the other packages need from the operating system."""
