"""Add a network delay to a benchmark: ``python -m bench.network ROUND_TRIP_MS COMMAND...``.

The command runs in a new network namespace, which routes 127.0.0.0/8 through a TUN device. A relay
process reads each packet and writes it back half a round trip later. Programs need no changes, and
TCP itself sees the delay. This needs Linux, ``ip`` and root (or ``unshare -rn``), but not netem.

The link has no loss and no bandwidth limit. Its MTU is 64 KiB, as on loopback, so TCP slow start
takes fewer round trips than on Ethernet. ``link.delayed_network`` does the same for a block of code.
"""
