import { Badge, Empty, Failure } from "../components/feedback.js";
import { Field, PartitionField, submit } from "../components/form.js";
import { TopicMessages } from "../components/messages.js";
import { Card } from "../components/page.js";
import { retainedIn } from "../lib/messages.js";
import { html, useState } from "../lib/preact.js";
import { navigate, withQuery } from "../lib/router.js";
import { ROWS_MAX, mayRecover, useTail } from "../lib/tail.js";

function stateOf({ error, cursor, hasSkipped }, isPaused) {
  if (isPaused) return ["warn", "Paused"];
  if (error) return ["bad", mayRecover(error) ? "Reconnecting" : "Stopped"];
  return cursor || hasSkipped ? ["good", "Live"] : ["", "Connecting"];
}

export function LiveTail({ topic, query }) {
  const [isPaused, setPaused] = useState(false);
  const tail = useTail(topic.name, query, isPaused);
  const [tone, state] = stateOf(tail, isPaused);
  function filter(values) {
    setPaused(false);
    navigate(withQuery(values));
  }
  return html`
    <${Card}>
      <form key=${JSON.stringify(query)} class="toolbar" onSubmit=${submit(filter)}>
        <${PartitionField} topic=${topic} defaultValue=${query.partition} />
        <${Field} label="Key" name="key" type="search" placeholder="Any" defaultValue=${query.key} />
        <button>Filter</button>
        <div class="actions">
          <span class="muted">
            ${tail.hasSkipped ? "Skipped messages to keep up" : `Newest ${ROWS_MAX}`}
          </span>
          <${Badge} tone=${tone}>${state}<//>
          <button type="button" onClick=${() => setPaused(!isPaused)}>${isPaused ? "Resume" : "Pause"}</button>
        </div>
      </form>
      <${Failure} error=${tail.error} />
      <${TopicMessages} topic=${topic} messages=${retainedIn(topic, tail.messages)} onOpen=${() => setPaused(true)}>
        <${Empty} title="Waiting for messages">Tailing does not affect subscriptions.<//>
      <//>
    <//>`;
}
