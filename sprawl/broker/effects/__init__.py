"""Compute what a change destroys or stops, before it is applied.

``model`` has the result type. A ``preview_*`` function changes nothing, is limited in time, and
reports what it could not compute as an ``unknown`` effect. The caller authorizes the change first.
"""
