"""Estimate how full a cluster is, what runs out first, and what to do about it.

``monitor`` measures one node with the models in ``cpu`` and ``disk``, and ``plan`` combines the
nodes' reports. None of this needs the worker process. See docs/design/capacity.md.
"""
