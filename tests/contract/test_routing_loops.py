"""A subscription cannot be set up to read its own dead letters or history."""

import pytest

from tests.support.api.queues import Queue


def rejection(response, location="/dead_letter"):
    problem = response.json()
    assert (response.status_code, problem["location"]) == (400, location)
    return problem["detail"]


def test_a_subscription_cannot_name_its_dead_letter_topic(node, http):
    queue = Queue(node, "own")
    for response in (
        http.patch(queue.path, json={"dead_letter": "own"}),
        http.patch(f"{queue.path}?dry_run=true", json={"topics": ["own", "own.dead"]}),
        http.put(f"{queue.path}-new", json={"topics": ["own"], "dead_letter": "own"}),
    ):
        assert "is also one of the subscription's topics" in rejection(response)
    queue.publish("job")
    queue.respond("term", queue.take(1))
    assert len(queue.dead_letters()) == 1


def test_dead_letter_topics_cannot_form_a_cycle(node, http):
    first = Queue(node, "cycle-a", dead_letter="cycle-b")
    Queue(node, "cycle-b", dead_letter="cycle-c")
    last = Queue(node, "cycle-c")
    assert "leads back" in rejection(http.patch(last.path, json={"dead_letter": "cycle-a"}))
    topics = {"topics": ["cycle-a", "cycle-c.dead"]}
    assert "leads back" in rejection(http.patch(first.path, json=topics))


def test_patterns_that_match_each_others_dead_letters_keep_one_of_each(node):
    source = Queue(node, "wide.jobs")
    first, second = (Queue(node, f"wide.{name}", topics=["wide.>"]) for name in "ab")
    source.publish("job")
    second.respond("ack", second.take(1))
    for queue in (first, second, first):
        queue.respond("term", queue.take(1))
    assert (len(first.dead_letters()), len(second.dead_letters())) == (1, 1)


def test_an_edit_cannot_hide_the_messages_that_a_pattern_reads(node, http):
    Queue(node, "hidden.jobs").publish("job")
    Queue(node, "hidden.empty")
    queue = Queue(node, "hiding", topics=["hidden.*"])
    assert "would then skip" in rejection(
        http.patch(queue.path, json={"dead_letter": "hidden.jobs"})
    )
    queue.edit(dead_letter="hidden.empty")
    queue.respond("term", queue.take(1))
    assert (len(queue.dead_letters()), queue.pull()) == (1, [])
    queue.edit(max_attempts=3)


@pytest.mark.parametrize("topic", ["audit.log.history", "audit.*.history"])
def test_a_subscription_cannot_read_its_own_history(http, topic):
    path, body = "/v1/subscriptions/audit.log", {"topics": [topic]}
    assert "its own history" in rejection(http.put(path, json=body | {"history": True}), "/history")
    created = http.put(path, json=body, headers={"Prefer": "history"})
    assert (created.status_code, created.json()["config"].get("history")) == (201, None)
    assert "its own history" in rejection(http.patch(path, json={"history": True}), "/history")
    http.delete(path).raise_for_status()
