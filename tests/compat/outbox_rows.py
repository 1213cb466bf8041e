"""Fill an outbox, and print the jobs that its relay must leave in a topic, as JSON.

    outbox_rows.py DATABASE_URL NODE_URL TOPIC

The generator runs this file with the modules of a release, including those in ``tests``.
"""

import json
import sys

from sprawl.client.sync import Client
from tests.outbox.application import Application
from tests.support.polling import until


def write(app, client, topic):
    client.topics().put(topic, partitions=1)
    client.publish(f"{topic}-taken", "first", idempotency_key="taken")
    app.add(f"{topic}-taken", "second", idempotency_key="taken")
    ids = [app.add(topic, "relayed")]
    relay = app.start_relay()
    app.wait_for_rows(1)
    until(lambda: app.query("SELECT error FROM sprawl_outbox") != [(None,)])
    relay.kill()

    ids.append(app.add(topic, "published, but not deleted", key="order-1"))
    app.publish_and_crash()
    ids.append(app.add(topic, b"\xff\0", key="order-1", idempotency_key="order-1-paid"))
    ids.append(app.add(topic, json={"total": 7}, headers={"team": "é"}, ttl_s=3_600))
    ids.append(app.add(topic, "delayed", delay_s=3_600))
    return ids


if __name__ == "__main__":
    database_url, node_url, name = sys.argv[1:]
    with Application(database_url, node_url) as application, Client(node_url) as connected:
        sys.stdout.write(json.dumps(write(application, connected, name)))
