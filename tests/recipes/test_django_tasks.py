"""Run the manual's recipe for Django Tasks from its own text."""

import httpx
import pytest

from tests.recipes.django_project import Project
from tests.support.programs.child_process import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("postgresql"),
    pytest.mark.timeout(600),
]

RECORDING_TASK = """

@task
def record(name):
    with open("runs", "a") as file:
        file.write(f"{name}\\n")
"""


def get(node, path):
    return httpx.get(f"{node.url}/v1/subscriptions/{path}", timeout=60).raise_for_status().json()


def test_task_with_run_after_waits_in_the_broker_and_returns_its_value(tmp_path, node, database):
    with Project(tmp_path / "project", "Django Tasks", node, database) as project:
        (command,) = project.commands
        project.start(command)
        enqueue = project.blocks["python manage.py shell"]
        later, urgent = project.evaluate(f"{enqueue}print(later.id)\nprint(urgent.id)")

        def status_of(result_id):
            source = "from django.tasks import default_task_backend\n"
            source += f"result = default_task_backend.get_result({result_id!r})\n"
            source += "print(result.status, result.is_finished and result.return_value)"
            return project.evaluate(source)

        wait_for(lambda: status_of(urgent) == ["SUCCESSFUL 13"], "a result", interval_s=2)
        assert status_of(later) == ["READY False"]
        (waiting,) = get(node, "celery.queue.celery/messages?state=delayed")["messages"]
        assert waiting["attempts"] == 0

        soon = enqueue.replace("minutes=5", "seconds=3")
        (later,) = project.evaluate(f"{soon}print(later.id)")
        wait_for(lambda: status_of(later) == ["SUCCESSFUL 5"], "a result", interval_s=2)


def test_urgent_queue_goes_first_and_priorities_are_not_inverted(tmp_path, node, database):
    with Project(tmp_path / "project", "Django Tasks", node, database) as project:
        project.append("shop/tasks.py", RECORDING_TASK)
        runs = tmp_path / "project/runs"
        runs.touch()
        # Priorities apply only to a queue that has had a consumer.
        (command,) = project.commands
        worker = project.start(command)
        project.evaluate("from shop.tasks import record\nrecord.enqueue('first')")
        wait_for(runs.read_text, "the first task")
        worker.process.terminate()
        worker.process.wait(60)

        project.evaluate(
            "from shop.tasks import record\n"
            "record.using(priority=100).enqueue('high')\n"
            "for _ in range(10): record.enqueue('normal')\n"
            "record.using(queue_name='urgent').enqueue('urgent')"
        )
        project.start(command)
        wait_for(lambda: len(runs.read_text().split()) == 13, "all tasks")
        names = runs.read_text().split()
        assert set(names[1:3]) == {"urgent", "high"}, names
