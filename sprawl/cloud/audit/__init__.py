"""Detect and limit the effects of what other programs and lifecycle rules do to the bucket.

``segment_audit`` looks for unreadable segments, and ``unreadable_segments`` reports them.
``rule_check`` reports harmful rules, and ``renewal`` keeps control objects from expiring.
"""
