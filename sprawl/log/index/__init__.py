"""The indexes of sealed windows, and the state that is checkpointed with them.

Start with ``windows``.
"""
