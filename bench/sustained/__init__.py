"""Compare Sprawl with its peers under sustained load: ``python -m bench.sustained [ROW ...]``.

Every sample starts fresh servers. Sprawl runs on default settings, except for its ports and disk
quota; durability and retention are set on the topic. Payloads are incompressible, and retention
deletes data while the load runs. Afterwards the stored count is compared with the acknowledgements,
and the retained messages are read back and verified.

``rows`` defines the workloads, and ``perf/budgets.toml`` their targets. ``SPRAWL_BIN`` selects the
``sprawl`` executable, and ``TMPDIR`` the disk.
"""
