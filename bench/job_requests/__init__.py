"""Measure the server's CPU time for each request about one job: ``python -m bench.job_requests``.

The peer is BullMQ on Redis with ``appendfsync always``, whose status is ``getJob`` and ``getState``.
Each system has its JavaScript client and eight callers, and first finishes 100,000 jobs with results.
The systems take turns, and the client checks every response. ``load.mjs`` has the requests.
"""
