// Reads scenarios from standard input, and prints the scheduler's actions for each of their steps.
// test_scheduler.py documents the format.
import assert from "node:assert/strict";
import { json } from "node:stream/consumers";

import { PrefetchWindow } from "../../clients/js/dist/prefetch.js";
import { pollWaitMs, Scheduler, SourceState } from "../../clients/js/dist/scheduler.js";

function play({ sources: ranks, steps }) {
  const create = () => new SourceState(pollWaitMs(30_000), new PrefetchWindow({ lease_s: 30 }, 1, 512));
  const names = Object.keys(ranks);
  const sources = names.map(create);
  const scheduler = new Scheduler(sources);
  const pulls = [];

  function apply(event, nowMs) {
    const [kind, target, ...words] = event.split(" ");
    const source = sources[names.indexOf(target)];
    if (kind === "respond") {
      const holdMs = event.includes("hold=") ? Number(words.pop().slice(5)) : 0;
      scheduler.complete(pulls[target.slice(1) - 1], words, words.length, holdMs, nowMs);
    } else if (kind === "finish") source.acks.push(...words);
    else if (kind === "durations") for (let count = words[0]; count; count--) source.window.recordJob(Number(words[1]));
    else if (kind === "released") scheduler.confirmRelease(source);
    else if (kind === "timer") assert.equal(scheduler.wakeMs, nowMs);
    else if (kind === "close") scheduler.close(nowMs);
    else assert.equal(kind, "");
  }

  function describe(action) {
    const name = names[sources.indexOf(action.source)];
    if (action.kind === "stop") return `stop #${pulls.indexOf(action.pull) + 1}`;
    if (action.kind !== "pull") return [action.kind, name, ...action.messages].join(" ");
    const text = `${action.waitMs ? "poll" : "pull"} #${pulls.push(action)} ${name} max=${action.count}`;
    return action.acks.length ? [text, "ack", ...action.acks].join(" ") : text;
  }

  return steps.map(([nowMs, freeCount, event]) => {
    try {
      apply(event, nowMs);
    } catch (error) {
      return String(error); // The test reports the first difference, which may be in an earlier step.
    }
    return scheduler.advance(freeCount, nowMs).map(describe);
  });
}

console.log(JSON.stringify((await json(process.stdin)).map(play)));
