// @ts-check
// The progress and the results of a message search.
import { Empty, Failure, Notice } from "../components/feedback.js";
import { TopicMessages } from "../components/messages.js";
import { count, plural } from "../lib/format.js";
import { retainedIn } from "../lib/messages.js";
import { html, useLayoutEffect, useState } from "../lib/preact.js";
import { MessageSearch } from "../lib/search.js";

/**
 * @import { Filter, State } from "../lib/search.js"
 * @import { Topic } from "../lib/types.js"
 */

/** @type {Record<State, string>} */
const STATES = {
  running: "Searching…",
  stopped: "Stopped.",
  matches: "Paused after a page of matches.",
  limit: "Paused at the scan limit.",
  blocked: "Paused before messages that cannot be read yet.",
  finished: "Finished.",
  failed: "Failed.",
};

/**
 * Run a search. Give the component a new key to start another one.
 * @param {{topic: Topic, filter: Filter}} props
 */
export function SearchResults({ topic, filter }) {
  /** @type {MessageSearch} */
  const search = useState(() => new MessageSearch(topic.name, filter))[0];
  const [, setVersion] = useState(0);
  const run = () => search.run(() => setVersion((/** @type {number} */ version) => version + 1));
  useLayoutEffect(() => {
    run();
    return () => search.stop();
  }, []);
  const { state, scannedCount, totalCount } = search;
  const messages = retainedIn(topic, search.messages);
  const isRunning = state === "running";
  return html`
    <div class="search-progress">
      <strong role="status">${STATES[state]}</strong>
      ${totalCount !== null && html`
        <span class="muted">
          ${`${count(messages.length)} found in ${count(scannedCount)} of ${count(totalCount)} ${search.hasHoles ? "offsets" : "messages"}`}
        </span>`}
      ${state !== "finished" && html`
        <progress aria-label="Search progress" max=${totalCount || 1} value=${scannedCount} />
        <button onClick=${isRunning ? () => search.stop() : run}>${isRunning ? "Stop" : "Continue"}</button>`}
    </div>
    <${Failure} error=${search.error} />
    ${search.encryptedCount > 0 && html`
      <${Notice} tone="warn">The text was not searched for in ${plural(search.encryptedCount, "encrypted value")}.<//>`}
    ${search.gaps.map(({ partition, from, to, reason }) => html`
      <${Notice} tone="warn">${`Partition ${partition} lost offsets ${from} to ${to}: ${reason}`}<//>`)}
    <${TopicMessages} topic=${topic} messages=${messages}>
      ${state === "finished" && html`
        <${Empty} title="No matching messages">A key or header must match exactly. Text may be any part.<//>`}
    <//>`;
}
