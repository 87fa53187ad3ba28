"""Knows what earlier releases have stored and signed. All other code knows only today's formats and rules.

The modules here take plain data or paths, and return today's form. They import no engine, no rule and none of today's
models, so a change elsewhere cannot change what an old file means.
"""
