"""Merge small or finely mixed builds into builds whose segments each hold few partitions.

Start with ``merger``, which visits the days that have changed. ``candidates`` describes a day's
builds, and ``selection`` groups them. ``staging`` has the ``worker`` write a group's outputs, and
``committer`` replaces the inputs with them. ``repair`` does so in a log that has missed a merge,
and ``read_repair`` starts it for a reader. See docs/design/cloud.md, Merging.
"""
