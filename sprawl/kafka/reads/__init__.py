"""The requests that read a partition. Start at ``fetch`` for records and ``offsets`` for positions."""
