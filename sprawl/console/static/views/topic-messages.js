// The message browser.
import { Empty, Loaded, Notice } from "../components/feedback.js";
import { Field, PartitionField, submit } from "../components/form.js";
import { MessageTable } from "../components/messages.js";
import { Card } from "../components/page.js";
import { Position, positionOf } from "../components/position.js";
import { Pager } from "../components/table.js";
import { fillPage, read, readNewest } from "../lib/messages.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { navigate, withQuery } from "../lib/router.js";

function filterOf({ from = "newest", partition, key }) {
  // The node searches for a key in log order, and an offset belongs to one partition.
  if (key && from === "newest") from = "earliest";
  if (from.startsWith("offset:")) partition ||= "0";
  return { from, partition, key };
}

function load(name, { from, ...filter }, page, signal) {
  if (from === "newest") return readNewest(name, filter.partition, signal);
  return fillPage((query) => read(name, { ...query, ...filter }, signal), page || from);
}

function NoMessages({ topic, next }) {
  if (next) return html`<${Empty} title="No matches so far">The next page continues the search.<//>`;
  if (topic.messages) return html`<${Empty} title="No matching messages">Try an earlier start.<//>`;
  return html`<${Empty} title="This topic is empty">Published messages appear here.<//>`;
}

export function Messages({ topic, query }) {
  const filter = filterOf(query);
  const page = useResource(
    (signal) => load(topic.name, filter, query.page, signal),
    [filter, query.page, topic.messages > 0],
  );
  function search(values) {
    const href = withQuery(filterOf({ ...values, from: positionOf(values) }));
    if (href === location.hash) page.reload();
    else navigate(href);
  }
  return html`
    <${Card}>
      <form key=${JSON.stringify(filter)} class="toolbar" onSubmit=${submit(search)}>
        <${Position} label="Start at" from=${filter.from} choices=${{ newest: "Newest" }} />
        <${PartitionField} topic=${topic} defaultValue=${filter.partition} />
        <${Field} label="Key" name="key" type="search" placeholder="Any" defaultValue=${filter.key} />
        <button class="primary">Search</button>
      </form>
      <${Loaded} resource=${page}>
        ${({ messages, gaps, next }) => html`
          ${gaps.map(({ partition, from, to, reason }) => html`
            <${Notice} tone="warn">${`Partition ${partition} lost offsets ${from} to ${to}: ${reason}`}<//>`)}
          <${MessageTable} messages=${messages}><${NoMessages} topic=${topic} next=${next} /><//>
          <${Pager} query=${query} next=${next} />`}
      <//>
    <//>`;
}
