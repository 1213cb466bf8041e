"""Run the manual's ``kafka-configs`` and ``kafka-acls`` commands with Kafka's own tools."""

import re
import shlex
from pathlib import Path

import pytest

from sprawl.security.auth_file import add_password
from sprawl.security.principal import Principal
from tests.support.kafka.apache import run_tool
from tests.support.kafka.nodes import address, kafka_node
from tests.support.kafka.scram import java_properties

pytestmark = [pytest.mark.long, pytest.mark.needs("apache-kafka")]

PAGE = Path(__file__).parents[3] / "docs/reference/access-control.md"


def test_the_documented_user_produces_and_consumes(tmp_path):
    add_password(auth := tmp_path / "auth", Principal("admin", admin=True), "change-me")
    with kafka_node(tmp_path / "node", authFile=auth) as node:

        def tool(command, user="admin", **options):
            (config := tmp_path / user).write_text(java_properties(user, "change-me"))
            connection = ("--bootstrap-server", address(node), "--command-config", config)
            return run_tool(*shlex.split(command), *connection, **options).stdout

        recipe = re.findall(
            r"^kafka-(\w+)\.sh \$ADMIN(.*)", PAGE.read_text().replace("\\\n", ""), re.MULTILINE
        )
        *_, listed = (tool(name + arguments) for name, arguments in recipe)
        assert "name=team:, patternType=PREFIXED" in listed
        assert "principal=User:billing, host=*, operation=WRITE, permissionType=ALLOW" in listed
        assert "SCRAM-SHA-512=iterations=4096" in tool("configs --describe --user billing")
        tool("console-producer --topic billing.eu", "billing", stdin="paid\n")
        consume = "console-consumer --topic billing.eu --group team:billing --from-beginning"
        assert "paid" in tool(f"{consume} --max-messages 1", "billing")
        tool("acls --remove --force --topic billing.eu --resource-pattern-type match")
        tool("configs --alter --user billing --delete-config SCRAM-SHA-512")
        assert re.findall(r"resourceType=(\w+)", tool("acls --list")) == ["GROUP"]
