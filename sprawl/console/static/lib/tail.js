// Follows a topic with bounded long polls. Unlike a stream, they let the page set the pace, so a
// fast topic costs the browser and the node no more than a slow one.
import { lastWrittenFirst, read, readNewest } from "./messages.js";
import { useLayoutEffect, useMemo, useState } from "./preact.js";
import { POLL_MS, pause } from "./resource.js";

export const ROWS_MAX = 100;
const POLL = { limit: 500, max_bytes: 1 << 20, wait: 5 };
const INTERVAL_MS = 250;
const POLLS_BEHIND_MAX = 4;

/** A deleted topic can be restored before the page notices the deletion. */
export const mayRecover = (error) => error.isTransient || error.status === 404;

class Tail {
  messages = [];
  hasSkipped = false;
  cursor = null;
  error = null;
  #pollsBehind = 0;

  constructor(topic, filter) {
    this.topic = topic;
    this.filter = filter;
  }

  async run(signal, onChange) {
    this.error = null;
    onChange();
    while (!signal.aborted) {
      try {
        await (this.cursor ? this.#poll(signal) : this.#jumpToEnd(signal));
        this.error = null;
      } catch (error) {
        if (signal.aborted) return;
        if (error.status === 410) this.#skip();
        else this.error = error;
      }
      onChange();
      if (this.error && !mayRecover(this.error)) return;
      await pause(this.error ? POLL_MS : INTERVAL_MS);
    }
  }

  async #jumpToEnd(signal) {
    const { topic, filter } = this;
    // Get the cursor first, so that no message falls between the two reads.
    const end = await read(topic, { ...filter, from: "latest", wait: 0 }, signal);
    if (!filter.key) this.messages = (await readNewest(topic, filter.partition, signal)).messages;
    this.cursor = end.cursor;
  }

  async #poll(signal) {
    const query = { ...this.filter, ...POLL, from: `cursor:${this.cursor}` };
    const page = await read(this.topic, query, signal);
    const merged = [...lastWrittenFirst(page.messages), ...this.messages];
    const unique = new Map(merged.map((one) => [`${one.partition}/${one.offset}`, one]));
    this.messages = [...unique.values()].slice(0, ROWS_MAX);
    this.cursor = page.cursor;
    this.#pollsBehind = page.up_to_date ? 0 : this.#pollsBehind + 1;
    if (this.#pollsBehind >= POLLS_BEHIND_MAX) this.#skip();
  }

  #skip() {
    this.cursor = null;
    this.hasSkipped = true;
    this.#pollsBehind = 0;
  }
}

/** Return a topic's newest messages, and update them unless `isPaused`. */
export function useTail(topic, { key, partition }, isPaused) {
  const tail = useMemo(() => new Tail(topic, { key, partition }), [topic, key, partition]);
  const [, setVersion] = useState(0);
  useLayoutEffect(() => {
    const controller = new AbortController();
    if (!isPaused) tail.run(controller.signal, () => setVersion((version) => version + 1));
    return () => controller.abort();
  }, [tail, isPaused]);
  return tail;
}
