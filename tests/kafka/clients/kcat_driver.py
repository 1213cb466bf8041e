"""Drive kcat, which cannot set timestamps. ``drivers.py`` describes the commands."""

import itertools
import json
import re
import subprocess
import sys

from tests.kafka.clients.records import Consumed, Record


def produce(brokers, topic, codec):
    command = ["kcat", "-P", "-vv", "-K", "\t", "-b", brokers, "-t", topic]
    if codec != "default":
        command += ["-z", codec]
    # Headers and the meaning of an empty field are options, so they apply to a whole run.
    for options, records in itertools.groupby(map(Record.decode, sys.stdin.buffer), _options):
        lines = b"".join(b"%s\t%s\n" % (one.key or b"", one.value or b"") for one in records)
        result = subprocess.run(command + options, input=lines, capture_output=True, check=False)
        log = result.stderr.decode()
        assert result.returncode == 0, log
        for partition, offset in re.findall(r"delivered to partition (\d+) \(offset (\d+)", log):
            sys.stdout.write(f"{partition}\t{offset}\n")


def _options(record):
    headers = [
        f"-H{name}" if value is None else f"-H{name}={value.decode()}"
        for name, value in record.headers
    ]
    return ["-Z", *headers] if None in (record.key, record.value) else headers


def consume(brokers, topic, group, count):
    options = ["-J", "-b", brokers, "-c", count, "-X", "auto.offset.reset=earliest"]
    output = subprocess.check_output(["kcat", *options, "-G", group, topic])
    for message in map(json.loads, output.splitlines()):
        fields = message.get("headers", [])
        headers = tuple(zip(fields[::2], map(_bytes, fields[1::2]), strict=True))
        record = Record(message["ts"], _bytes(message["key"]), _bytes(message["payload"]), headers)
        sys.stdout.buffer.write(Consumed(message["partition"], message["offset"], record).encode())


def _bytes(text):
    return None if text is None else text.encode()


if __name__ == "__main__":
    {"produce": produce, "consume": consume}[sys.argv[1]](*sys.argv[2:])
