"""Enumerate topic names and patterns."""

from itertools import product


def names(tokens, length_max):
    return [".".join(p) for n in range(1, length_max + 1) for p in product(tokens, repeat=n)]
