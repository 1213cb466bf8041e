"""Compare Sprawl with its peers under sustained load: ``python -m bench.sustained [ROW ...]``.

Every sample starts fresh servers. Sprawl runs on default settings, except for its ports and disk
quota; durability and retention are set on the topic. Payloads are incompressible, and retention
deletes data while the load runs. Afterwards the stored count is compared with the acknowledgements,
and the retained messages are read back and verified.

``rows`` defines the workloads, and ``perf/budgets.toml`` their targets. ``SPRAWL_BIN`` selects the
``sprawl`` executable, and ``TMPDIR`` the disk.

- Kafka has a 1 GiB heap and 64 MiB segments, which it checks for retention every second.
- Rows with 128 B messages retain so little that the verifying read may come from memory.
- Latency covers accepted requests. After a 503, the generator pauses for 20 ms, which is not
  counted.
- Kafka's warm-up takes at most ``--warmup-seconds``. Without retention, it also ends when it has
  filled a third of the free disk space.
- The relay of a network delay takes up to 0.2 cores in the row with TLS.
- The rows for small Kafka applications commit without joining the group, which also writes an audit
  record.
- nchan runs one nginx worker. For fan-out, each of four publishers waits until all readers have its
  last message.
- The producer and MinIO rows with a bucket write at least twice their disk limit of 1 GiB.
"""
