"""Run a command with a network delay."""

import argparse
import subprocess

from bench import network
from bench.network.link import delayed_network
from bench.peers.measure import Missing


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.network", description=network.__doc__)
    parser.add_argument("round_trip_ms", type=float)
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if not options.command:
        parser.error("a command is required")
    try:
        with delayed_network(options.round_trip_ms):
            return subprocess.call(options.command)
    except (Missing, OSError, ValueError) as error:
        raise SystemExit(f"bench: {error}") from error


if __name__ == "__main__":
    raise SystemExit(main())
