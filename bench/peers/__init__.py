"""Run identical workloads against Sprawl and other systems (peers).

``rows`` defines the workloads and ``systems`` the servers; ``bench/load`` generates the load. The
server runs on core 0 (Go servers with ``GOMAXPROCS=1``) and the generator on core 1. Each sample
uses a fresh server, and the order of systems is reversed every round. Each row writes its medians
and ranges to ``perf/results``. A missing system is reported with its install command.

In a closed loop, a publisher waits for responses, or for every reader to receive the message.
Protocols without acknowledgments use ping and pong. In an open loop (``--rate``), message n is due
at start + n / rate and latency is measured from then, so a stall counts against every message it
delays. The first 0.5 s are discarded.

Runs are short and have an enlarged memory tier, so their rates are not sustainable. On disk, Sprawl
responds to an ack after its fsync, and JetStream before. SSE rows use a fresh channel for every
30,000 messages, because nchan stalls on longer ones.
"""
