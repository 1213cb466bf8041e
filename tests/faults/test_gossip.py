"""Row N3: Sprawl's gossip agrees with the foca library on which members are alive, suspect or dead.

Both run the same joins, failures, partitions and recoveries on virtual clocks. They are compared
shortly after a failure, before any member can be declared dead, and again after convergence.
"""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Final

import pytest

from sprawl.cluster.gossip import LAN, LOCAL, GossipTiming
from tests.faults.harness import per_form
from tests.support.fakes.gossip_network import Network

pytestmark = [pytest.mark.fault, pytest.mark.N3]

_ROOT: Final = Path(__file__).parents[2]
_NODES_COUNT: Final = 5
_CHANGES_COUNT: Final = 8
# By now the failed node is suspect but not dead: a probe takes 600 ms, suspicion at least 2 s.
_SUSPECT_MS: Final = 2_500
# An isolated node first doubts its own health, which lengthens its timeouts.
_QUIET_MS: Final = 40_000

Step = tuple[int, str, tuple[int, ...]]


@pytest.fixture(scope="module")
def foca() -> list[str]:
    """Return the command that runs foca."""
    target = _ROOT / "build/foca"
    command = ["cargo", "run", "--quiet", "--locked", f"--target-dir={target}"]
    manifest = f"--manifest-path={_ROOT}/tests/models/foca/Cargo.toml"
    subprocess.run([*command, manifest], input=b"", check=True, env={**os.environ, "RUSTFLAGS": ""})
    return [str(target / "debug/gossip-twin")]


def steps(rng: Random) -> Iterator[Step]:
    """Return the steps as (time in milliseconds, action, target)."""
    at, up, down = 0, list(range(_NODES_COUNT)), list[int]()
    for node in up:
        yield at, "start", (node, 0)
        at += 100
    for _ in range(_CHANGES_COUNT):
        at += _QUIET_MS
        yield at, "look", ()
        change = rng.choice(("kill", "start", "part"))
        if change == "start" and down:
            node = down.pop(rng.randrange(len(down)))
            yield at, "start", (node, rng.choice(up))
            up.append(node)
        elif change == "part":
            yield at, "part", tuple(rng.sample(up, rng.randint(1, len(up) - 1)))
            at += _QUIET_MS
            yield at, "look", ()
            yield at, "heal", ()
        elif len(up) > 2:
            node = up.pop(rng.randrange(len(up)))
            yield at, "kill", (node,)
            down.append(node)
            at += _SUSPECT_MS
            yield at, "look", ()
    yield at + _QUIET_MS, "look", ()


def ours(script: list[Step], timing: GossipTiming) -> list[set[str]]:
    """Return the alive and suspect members at each sample. All others are dead or forgotten."""
    network, looks = Network(1, timing=timing), []
    begin_ns = network.now_ns
    for at_ms, what, nodes in script:
        network.run((begin_ns + at_ms * 1_000_000 - network.now_ns) / 1e9)
        names = [f"{node}" for node in nodes]
        match what:
            case "start":
                network.start(names[0], [name for name in names[1:] if name != names[0]])
            case "kill":
                network.kill(names[0])
            case "part":
                network.part(names, network.nodes.keys() - set(names))
            case "heal":
                network.heal()
            case _:
                looks.append(set(_beliefs(network)))
    return looks


def _beliefs(network: Network) -> Iterator[str]:
    for name, node in network.nodes.items():
        if node.is_up:
            yield from (
                f"{name}:{other}={state}"
                for other, state in node.states().items()
                if other != name and state != "dead"
            )


@pytest.mark.parametrize("timing", [LAN, LOCAL], ids=["lan", "local"])
def test_membership_matches_foca(foca: list[str], seed: int, timing: GossipTiming) -> None:
    for number in range(per_form(1, 3, 30)):
        script = list(steps(Random(f"{seed} {number}")))
        lines = (f"{at} {what} {' '.join(map(str, nodes))}\n" for at, what, nodes in script)
        output = subprocess.run(
            foca, input="".join(lines), check=True, capture_output=True, text=True
        )
        looks = [step for step in script if step[1] == "look"]
        theirs = [
            {word for word in line.split() if not word.endswith("=dead")}
            for line in output.stdout.splitlines()
        ]
        for (at_ms, *_), our, their in zip(looks, ours(script, timing), theirs, strict=True):
            assert our == their, f"run {number} at {at_ms} ms of {script}"
