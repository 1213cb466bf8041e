"""Estimate how full a cluster is, what runs out first, and what to do about it.

``monitor`` measures one node with the models in ``cpu`` and ``disk``, and ``plan`` combines the
nodes' reports. None of this needs the worker process.

Disk bandwidth and fsync latency are not modelled, so a slow disk can limit a node before its CPU.
"""
