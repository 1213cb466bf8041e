"""Warn before a change of settings removes messages that are not acknowledged yet.

``service`` collects the backlogs that a change affects, and ``rules`` decides what to report.
"""
