"""Report storage usage (``usage``), and move or compact data on request (``maintenance``)."""
