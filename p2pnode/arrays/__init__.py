"""This package handles large arrays: the vectors that nodes exchange, and the scratch memory that holds them."""
