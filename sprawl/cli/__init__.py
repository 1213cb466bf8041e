"""Command-line entry points: ``sprawl`` runs a node and ``sprawlctl`` is the client tool."""
