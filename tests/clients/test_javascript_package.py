"""The package that ``npm pack`` builds, under the module systems and tools that load it."""

import json
import re
import shutil
import subprocess

import pytest

from sprawl.client.sync import Client
from sprawl.testing import Node
from tests.clients.drivers import JAVASCRIPT
from tests.support.programs.browser import open_browser
from tests.support.programs.shell import ROOT
from tests.support.programs.transcript import parse_steps
from tests.support.security.encryption import key_pair

pytestmark = [JAVASCRIPT, pytest.mark.long]
TOOLS = ROOT / "clients/js/node_modules/.bin"
KEYS = key_pair()

_IMPORTS = """
import { Client, SprawlError } from "sprawl-client";
import { Encryption } from "sprawl-client/encryption";
"""
_REQUIRES = """
const { Client, SprawlError } = require("sprawl-client");
const { Encryption } = require("sprawl-client/encryption");
"""
_MAIN = """
async function main() {
  const client = new Client(URL, { encryption: new Encryption(KEYS) });
  await client.transaction((tx) => tx.publish(TOPIC, new TextEncoder().encode("a")));
  await client.producer().publish(TOPIC, "b");
  let text = "";
  for await (const message of client.read(TOPIC, { limit: 2 })) text += message.text;
  const error = await client.call("GET", "/v1/topics/missing").catch((error) => error);
  await client.close();
  return `${text} ${error instanceof SprawlError} ${typeof Client.fromEnv}`;
}
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node")) as running:
        yield running


@pytest.fixture
def app(project, compiled_client, tmp_path):
    """Return a CommonJS project with the package and its optional dependency."""
    for source, name in [(project, "sprawl-client"), (compiled_client, "@hpke")]:
        shutil.copytree(source / "node_modules" / name, tmp_path / "node_modules" / name)
    (tmp_path / "package.json").write_text("{}")
    return tmp_path


@pytest.fixture
def main(node, app):
    keys = {"recipients": KEYS.public.decode(), "privateKeys": KEYS.private.decode()}
    program = _MAIN.replace("URL", repr(node.url)).replace("TOPIC", repr(app.name))
    return program.replace("KEYS", json.dumps(keys))


def run(folder, *command):
    done = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=240, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("file", ["app.cjs", "app.mjs"])
def test_node_loads_it(app, main, file):
    imports = _REQUIRES if file == "app.cjs" else _IMPORTS
    (app / file).write_text(f"{imports}{main}main().then(console.log);")
    assert run(app, "node", file) == "ab true function\n"


def test_the_two_builds_recognize_each_other_s_errors(app):
    (app / "both.mjs").write_text("""
        import { createRequire } from "node:module";
        import { SprawlError } from "sprawl-client";
        const Other = createRequire(import.meta.url)("sprawl-client").SprawlError;
        class Subclass extends SprawlError {}
        console.log(
          Other === SprawlError, new Other({}) instanceof SprawlError, new Subclass({}) instanceof Other,
          new Other({}) instanceof Subclass, new Error() instanceof Other, null instanceof Other,
        );
    """)
    assert run(app, "node", "both.mjs") == "false true true false false false\n"


def test_jest_loads_it_without_configuration(app, main):
    test = 'test("client", async () => expect(await main()).toBe("ab true function"), 60_000);'
    (app / "app.test.js").write_text(_REQUIRES + main + test)
    run(app, TOOLS / "jest", "--cacheDirectory", app / "cache")


@pytest.mark.parametrize(
    ("resolution", "module"), [("node10", "commonjs"), ("node16", "node16"), ("bundler", "esnext")]
)
def test_typescript_resolves_its_types(app, main, resolution, module):
    for file in ("app.ts", "module.mts"):
        (app / file).write_text(_IMPORTS + main)
    options = {"moduleResolution": resolution, "module": module, "target": "es2020"}
    options |= {"strict": True, "noEmit": True, "skipDefaultLibCheck": True}
    compiler = "tsc"
    if resolution == "node10":  # TypeScript 6 is the last release that has it.
        compiler, options["ignoreDeprecations"] = "tsc6", "6.0"
    (app / "tsconfig.json").write_text(json.dumps({"compilerOptions": options}))
    run(app, TOOLS / compiler)


@pytest.mark.needs("chromium", "chromedriver", "selenium")
def test_a_bundle_encrypts_in_a_browser(app, main, node):
    (app / "page.mjs").write_text(f"{_IMPORTS}{main}window.main = main;")
    bundle = run(app, TOOLS / "esbuild", "--bundle", "page.mjs")
    with open_browser(app / "profile") as browser:
        browser.get(f"{node.url}/healthz")
        assert browser.execute_script(f"{bundle}return main();") == "ab true undefined"
    with Client(node.url, encryption=KEYS.encryption()) as client:
        assert [message.text for message in client.read(app.name, follow=False)] == ["a", "b"]


def test_only_encryption_needs_the_optional_dependency(app):
    shutil.rmtree(app / "node_modules/@hpke")
    (app / "page.mjs").write_text('export * from "sprawl-client";')
    run(app, TOOLS / "esbuild", "--bundle", "page.mjs")
    run(app, "node", "--eval", 'require("sprawl-client")')
    with pytest.raises(AssertionError, match="Cannot find module '@hpke/core'"):
        run(app, "node", "--eval", _REQUIRES)


@pytest.mark.parametrize(
    ("page", "heading"), [("encryption", "JavaScript"), ("javascript-client", "Client.transaction")]
)
def test_a_documented_program_prints_its_output(app, node, page, heading):
    text = (ROOT / f"docs/reference/{page}.md").read_text()
    section = re.search(rf"(?ms)^(#+) {heading}\n(.*?)(^\1 |\Z)", text)[2]
    # A generated section starts with a signature, which is not a step.
    program, command = parse_steps(re.sub(r"(?s)\A\n```ts\n.*?```\n", "", section))
    (app / program.name).write_text(program.text.replace("http://localhost:8080", node.url))
    (app / "billing.pub").write_bytes(KEYS.public)
    (app / "billing.key").write_bytes(KEYS.private)
    assert run(app, *command.line.split()) == command.output


def test_the_lock_file_names_no_registry():
    assert '"resolved"' not in (ROOT / "clients/js/package-lock.json").read_text()
