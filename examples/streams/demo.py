"""Publish events over HTTP, process them through a crash, and print the results from SSE.

``scripts/stream-demo.sh`` installs the dependencies and runs this module.
"""

import argparse
import json
import os
import signal
import sys
import threading
import time
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

from examples.streams.flink import Flink
from examples.streams.quix import Quix
from examples.streams.shop import PRODUCTS, Shop
from sprawl import streams
from sprawl.client.sync import Client
from sprawl.testing import Cluster
from sprawl.testing.ports import reserve_port

RESULTS_PATH: Final = "/v1/topics/revenue/messages?from=earliest"
TIMEOUT_S: Final = 180


def print_results(url: str, seen: set[tuple[int, str]]) -> None:
    """Print the server-sent events of the output topic, and add their windows to ``seen``."""
    connection = HTTPConnection(url.removeprefix("http://"))
    with closing(connection), suppress(ConnectionError, HTTPException):
        connection.request("GET", RESULTS_PATH, headers={"Accept": "text/event-stream"})
        for line in connection.getresponse():
            if line.startswith(b"data:") and (payload := json.loads(line[5:]).get("payload")):
                result = json.loads(payload)
                window = (result["start"], result["product"])
                print(f"  {payload}{' (repeated)' if window in seen else ''}")
                seen.add(window)


def run(directory: Path, flink_jars: str | None, cleanup: ExitStack) -> None:
    """Run the demo, registering everything that it starts with ``cleanup``."""
    cluster = cleanup.enter_context(closing(Cluster(directory, nodes=3 if flink_jars else 1)))
    for node in cluster.nodes:
        node.settings["kafkaPort"] = reserve_port(cleanup)
    cluster.start()
    print(f"Sprawl is at {', '.join(cluster.urls)}. Logs are in {directory}.")
    shop = Shop(cleanup.enter_context(Client(cluster.urls)))

    print("Starting the job: keep paid orders, join their prices, sum per product and 10 s.")
    engine: Flink | Quix
    if flink_jars:
        brokers = streams.kafka_config(cluster.urls)["bootstrap.servers"]
        engine = Flink(directory / "flink", flink_jars, brokers)
    else:
        engine = Quix(directory / "quix", cluster.urls)
    cleanup.callback(engine.close)

    shop.advance(1)
    print("Publishing events like these over HTTP:")
    for topic, events in shop.events.items():
        print(f"  {topic}: {json.dumps(events[0])}")
    print(
        f"Results, as in curl -N -H 'Accept: text/event-stream' '{cluster.urls[0]}{RESULTS_PATH}'"
    )
    seen: set[tuple[int, str]] = set()
    threading.Thread(target=print_results, args=(cluster.urls[0], seen), daemon=True).start()

    def publish_until(end_s: int) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while shop.elapsed_s < end_s or len(seen) < end_s // 10 * len(PRODUCTS):
            engine.check()
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"results are missing after {TIMEOUT_S} s; see {directory}")
            if shop.elapsed_s < end_s:
                shop.advance(1)
            time.sleep(1)

    publish_until(15)
    if flink_jars:
        print("Killing a task manager and a Sprawl node. The job recovers from a checkpoint.")
        cluster.nodes[-1].kill()
    else:
        print("Killing the processor and deleting its state. It recovers from the changelog.")
    engine.crash()
    publish_until(35)
    print(f"Done: received all {len(seen)} results.")


def main() -> None:
    """Parse the arguments and run the demo."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="an empty directory for data and logs")
    parser.add_argument("--flink", metavar="JARS", help="use Flink instead of Quix Streams")
    arguments = parser.parse_args()
    # The demo's nodes are private, so the credentials of another cluster do not apply.
    for name in (
        "SPRAWL_TOKEN",
        "SPRAWL_TOKEN_FILE",
        "SPRAWL_CA_FILE",
        "SPRAWL_CERT_FILE",
        "SPRAWL_KEY_FILE",
    ):
        os.environ.pop(name, None)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with ExitStack() as cleanup:
            run(arguments.directory, arguments.flink, cleanup)
    except KeyboardInterrupt:
        sys.exit(130)
    except RuntimeError as error:
        sys.exit(f"The demo failed: {error}")


if __name__ == "__main__":
    main()
