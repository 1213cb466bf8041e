"""Time the selected requests, and print a table for each interface."""

import argparse
import logging
import tempfile
from contextlib import closing
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from bench.api_node import ApiNode
from bench.request_costs import http_api, javascript_client, kafka, python_client, sprawlctl, sqs
from bench.request_costs.objects import create_shared_objects
from bench.request_costs.timing import Interface, compare

INTERFACES: Final = {
    "http": http_api.interface,
    "kafka": kafka.interface,
    "sqs": sqs.interface,
    "python": python_client.interface,
    "javascript": javascript_client.interface,
    "sprawlctl": sprawlctl.interface,
}


def print_table(node: ApiNode, interface: Interface, patterns: list[str], repeats: int) -> int:
    """Print a row for each request that matches a pattern, and return the number that failed."""
    publish, failed_count = interface.cases[interface.publish], 0
    assert not isinstance(publish, str), publish
    print("| Request | Latency | Node CPU | Latency, µs | Node CPU, µs |\n|---|---|---|---|---|")
    for name, case in interface.cases.items():
        if not any(fnmatchcase(name, pattern) for pattern in patterns):
            continue
        if isinstance(case, str):
            print(f"| `{name}` | Not timed: it {case} | | | |")
            continue
        try:
            own, unit = compare(node, case, publish, repeats)
        except Exception as error:  # noqa: BLE001 # reported, and the other requests still run
            print(f"| `{name}` | FAILED: {error!r:.400} | | | |", flush=True)
            failed_count += 1
            continue
        ratios = [f"{cost / base:.1f}×" for cost, base in zip(own, unit, strict=True)]
        cells = [f"`{name}`", *ratios, *(f"{cost * 1e6:,.0f}" for cost in own)]
        print(f"| {' | '.join(cells)} |", flush=True)
    return failed_count


def main(words: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.request_costs",
        description="Time every documented request, as a multiple of a synced publish.",
    )
    add = parser.add_argument
    add("patterns", nargs="*", default=["*"], metavar="PATTERN", help="such as '*job-batches*'")
    add("--interface", action="append", choices=INTERFACES, help="repeatable; default: all")
    add("--repeats", type=int, default=9, help="per request (default: 9)")
    add("--binary", help="the sprawl program of another checkout")
    options = parser.parse_args(words)
    # The Python client logs the effects of each purge and seek.
    logging.disable(logging.WARNING)
    failed_count = 0
    with (
        tempfile.TemporaryDirectory(prefix="sprawl-bench-") as folder,
        closing(ApiNode(Path(folder), options.binary)) as node,
    ):
        for name in options.interface or INTERFACES:
            node.start()
            create_shared_objects(node)
            with INTERFACES[name](node) as interface:
                print(f"\n## {name}\n\nThe unit is `{interface.publish}`.\n")
                failed_count += print_table(node, interface, options.patterns, options.repeats)
    return 1 if failed_count else 0


if __name__ == "__main__":
    raise SystemExit(main())
