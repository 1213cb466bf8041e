"""Compute what a change destroys or stops, before it is applied.

``model`` has the result type. The other modules have a ``preview_*`` function for each change of
their subject. They count no messages themselves: ``partitions`` asks the leaders, which run
``sprawl.broker.removal``, and ``removals`` describes the result. A preview changes nothing, is limited
in time, and reports what it could not compute as an ``unknown`` effect. The caller authorizes the
change first. ``confirmation`` rejects a change whose effects have outgrown its preview.
"""
