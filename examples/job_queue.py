"""A job queue with retries and a dead-letter topic.

python examples/job_queue.py submit cat.jpg flaky.jpg notes.txt
python examples/job_queue.py work
"""

import argparse
import logging
import os
import time

from sprawl.client.sync import Client, LeasedMessage

log = logging.getLogger("thumbnails")


def resize(message: LeasedMessage) -> None:
    """Simulate a job. Returning acknowledges it, and an exception retries it."""
    name = message.json()["file"]
    if not name.endswith(".jpg"):
        message.term("not an image")  # A retry cannot help, so dead-letter it now.
        log.info("rejected %s", name)
        return
    if name.startswith("flaky") and message.attempt == 1:
        raise ConnectionError("simulated storage outage")
    time.sleep(0.1)
    log.info("resized %s on attempt %d", name, message.attempt)


def main() -> None:
    """Submit jobs, or process them until Ctrl-C or SIGTERM."""
    parser = argparse.ArgumentParser(description="Submit or process image jobs.")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("submit").add_argument("files", nargs="+")
    commands.add_parser("work")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")

    with Client(os.environ.get("SPRAWL_URL", "http://localhost:8080")) as client:
        if arguments.command == "work":
            client.worker(
                "thumbnails", resize, topics=["images"], concurrency=4, max_attempts=3
            ).run()
            return
        for name in arguments.files:
            receipt = client.publish("images", json={"file": name})
            log.info("submitted %s as %s", name, receipt.id)


if __name__ == "__main__":
    main()
