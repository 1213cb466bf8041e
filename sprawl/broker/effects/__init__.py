"""Compute what a change destroys or stops, before it is applied.

``model`` has the result type. The other modules have a ``preview_*`` function for each change of
their subject, and ``backlogs`` finds the unread messages that several of them count. A preview
changes nothing, is limited in time, and reports what it could not compute as an ``unknown`` effect.
The caller authorizes the change first.
"""
