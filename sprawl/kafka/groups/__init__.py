"""Kafka's classic consumer groups.

``state_machine`` is the protocol, ``coordinator`` adds timers and storage, and the ``*_api``
modules handle requests. Offsets are stored by ``sprawl.delivery.groups`` and shared with HTTP.
"""
