"""Run a mixed load through all three tiers of three nodes: ``python -m bench.soak --minutes 60``.

The nodes share a local MinIO. Their tier ages are shortened, and retention deletes each message
after 15 minutes. A node is killed every four minutes. The run passes if every acknowledged message
was delivered and stayed readable, the numbered stream had no gap, duplicate or reordering, every
tier served reads, retention deleted data, and memory, file descriptors, disk use and the publish
p99 stayed flat. The result file is rewritten after every sample.

Build the JavaScript client first, with ``scripts/javascript.sh build``.
"""
