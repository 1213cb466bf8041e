"""Code that only the data and the peers of earlier releases need.

The rest of the source knows one current format. Each module here reads or converts one older
format, and its docstring names the last release that wrote it.
"""
