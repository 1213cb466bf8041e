"""Report storage usage (``usage``), and move data between tiers on request (``tiers``)."""
