"""Handlers of the legacy API: the unversioned routes of an earlier project that Sprawl emulates.

Unknown request fields are ignored. Responses are compact JSON with a fixed key order and a trailing
newline. A statistic with no direct equivalent is derived from a real measurement or omitted.
"""
