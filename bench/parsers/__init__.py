"""The event loop's longest stall for the deepest and widest input of each parser.

``__main__`` runs the cases on the node in ``target``. The other modules generate them.
"""
