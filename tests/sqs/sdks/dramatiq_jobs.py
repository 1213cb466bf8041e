"""A Dramatiq application on the SQS port in ``ENDPOINT``. As a script, it enqueues three jobs."""

import os

import dramatiq
from dramatiq_sqs import SQSBroker

dramatiq.set_broker(
    SQSBroker(
        namespace="shop",
        dead_letter=True,
        tags={"team": "shop"},
        endpoint_url=os.environ["ENDPOINT"],
        region_name="us-east-1",
    )
)


@dramatiq.actor(max_retries=1, min_backoff=1_000, max_backoff=2_000)
def run(name):
    os.write(1, f"ran {name}\n".encode())
    if name == "poison":
        raise ValueError(name)


if __name__ == "__main__":
    run.send("plain")
    run.send("poison")
    run.send_with_options(args=("delayed",), delay=1_000)
