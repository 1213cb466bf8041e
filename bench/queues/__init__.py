"""Measure queues with many retrying, delayed or blocked jobs: ``python -m bench.queues``.

Each measurement starts a node with its disk tier and default settings on CPU 0. The client runs on
CPU 1. It publishes JSON batches of 2,000 jobs, and acknowledges each pull with the next one. The
client and the node take turns on one connection, so every row also reports the node's CPU time per
job. The modules describe their rows.

A name selects all rows that start with it: ``fair-disk`` runs five. ``--scale`` multiplies the
number of jobs and adds a suffix such as ``-10x`` to the results. A scale below 1 also shrinks the
memory tier and the delays, so that a short run still reads from disk.

A row fails if a job arrives twice, if none arrives for ten seconds, or if it exceeds its time limit.
It then prints how far it got and saves no result. The other rows still run, and the exit status is 1.
"""
