"""Send every dry run of the Python client, and observe what it must not change."""

from sprawl.client.sync import Client


def prepare(client: Client, name: str):
    """Create a topic, a subscription with a dead letter and a schedule. Return the dry runs."""
    topics, subscriptions = client.topics(), client.subscriptions()
    topics.put(name)
    subscriptions.put(name, topics=[name], from_="earliest")
    client.schedules().put(name, topic=name, cron="0 0 29 2 *")
    client.publish(name, "dead")
    with client.subscription(name, prefetch=0) as consumer:
        next(iter(consumer)).term()
    receipt = client.publish(name, "waiting")
    other = [f"{name}-other"]
    return {
        "topic delete": lambda: topics.delete(name, dry_run=True),
        "topic purge": lambda: topics.purge(name, dry_run=True),
        "create": lambda: subscriptions.put(
            f"{name}-new", topics=[name], from_="latest", dry_run=True
        ),
        "replace": lambda: subscriptions.put(name, topics=other, replace=True, dry_run=True),
        "edit": lambda: subscriptions.edit(name, topics=other, dry_run=True),
        "seek": lambda: subscriptions.seek(name, "latest", dry_run=True),
        "subscription delete": lambda: subscriptions.delete(name, dry_run=True),
        "dead-letter purge": lambda: client.dead_letters(name).purge(dry_run=True),
        "schedule delete": lambda: client.schedules().delete(name, dry_run=True),
        "cancel": lambda: client.cancel(receipt.id, dry_run=True),
    }


def observe(client: Client, name: str):
    """Return the state that the requests of ``prepare`` would change."""
    subscription = client.subscriptions().get(name)
    return {
        "messages": client.topics().get(name).messages,
        "topics": subscription.config.topics,
        "backlog": subscription.backlog,
        "dead letters": len(list(client.dead_letters(name).list())),
        "subscriptions": [one.name for one in client.subscriptions().list(name)],
        "schedules": [one.name for one in client.schedules().list(name)],
    }


def unchanged(name: str):
    """Return the result of ``observe`` after ``prepare``."""
    names = {kind: [name] for kind in ("topics", "subscriptions", "schedules")}
    return {"messages": 2, "backlog": 1, "dead letters": 1, **names}
