"""The public methods of the JavaScript client, which ``client.mjs`` calls and times."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from bench.api_node import ApiNode
from bench.builds import current_build
from bench.request_costs.objects import Objects
from bench.request_costs.timing import Case, Interface, Send, select_cases


@contextmanager
def interface(node: ApiNode) -> Iterator[Interface]:
    command = ["node", Path(__file__).with_name("client.mjs"), current_build().javascript_client]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as program:

        def ask(request: object) -> Any:
            assert program.stdout is not None
            print(json.dumps(request), file=program.stdin, flush=True)
            response = json.loads(program.stdout.readline())
            assert "error" not in response, response["error"]
            return response["result"]

        def prepare(name: str, needs: list[str], objects: Objects) -> Send:
            return partial(ask, {"name": name, "objects": {one: objects[one] for one in needs}})

        listed = ask({"url": f"http://127.0.0.1:{node.port}", "token": node.token})
        cases: dict[str, Case | str] = {
            name: needs if isinstance(needs, str) else partial(prepare, name, needs)
            for name, needs in listed["cases"].items()
        }
        yield Interface("publish", select_cases(listed["methods"], cases, "JavaScript methods"))
