// The message browser.
import { Empty, Loaded, Notice } from "../components/feedback.js";
import { Field, PartitionField, submit } from "../components/form.js";
import { TopicMessages } from "../components/messages.js";
import { Card } from "../components/page.js";
import { Position, positionOf } from "../components/position.js";
import { Pager } from "../components/table.js";
import { fillPage, read, readNewest, retainedIn } from "../lib/messages.js";
import { html, useEffect, useState } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { navigate, withQuery } from "../lib/router.js";
import { SearchResults } from "./topic-search.js";

function filterOf({ from = "newest", partition, key, header, text }) {
  // An offset belongs to one partition.
  if (from.startsWith("offset:")) partition ||= "0";
  return { from, partition, key, header, text };
}

async function load(name, { from, partition }, page, signal) {
  if (from === "newest") return readNewest(name, partition, signal);
  const readFrom = (start) => fillPage((query) => read(name, { ...query, partition }, signal), start);
  try {
    return await readFrom(page || from);
  } catch (error) {
    if (error.status !== 410) throw error;
    return { ...(await readFrom("earliest")), isStartRemoved: true };
  }
}

function NoMessages({ topic, next }) {
  if (next) return html`<${Empty} title="No messages on this page">The next page continues from here.<//>`;
  if (topic.messages) return html`<${Empty} title="No matching messages">Try an earlier start.<//>`;
  return html`<${Empty} title="This topic is empty">Published messages appear here.<//>`;
}

function Browse({ topic, filter, query }) {
  const page = useResource(
    (signal) => load(topic.name, filter, query.page, signal),
    [filter, query.page, topic.messages > 0],
  );
  const messages = retainedIn(topic, page.data?.messages ?? []);
  const isEmptied = page.data?.messages.length > 0 && !messages.length;
  useEffect(() => {
    if (isEmptied) page.reload();
  }, [isEmptied, topic]);
  return html`
    <${Loaded} resource=${page}>
      ${({ gaps, next, isStartRemoved }) => html`
        ${isStartRemoved && html`<${Notice}>The topic no longer has that position. These are its oldest messages.<//>`}
        ${gaps.map(({ partition, from, to, reason }) => html`
          <${Notice} tone="warn">${`Partition ${partition} lost offsets ${from} to ${to}: ${reason}`}<//>`)}
        <${TopicMessages} topic=${topic} messages=${messages}><${NoMessages} topic=${topic} next=${next} /><//>
        <${Pager} query=${query} next=${next} />`}
    <//>`;
}

export function Messages({ topic, query }) {
  const filter = filterOf(query);
  const [repeats, setRepeats] = useState(0);
  function search(values) {
    const href = withQuery(filterOf({ ...values, from: positionOf(values) }));
    if (href === location.hash) setRepeats(repeats + 1);
    else navigate(href);
  }
  const isSearch = filter.key || filter.header || filter.text;
  const key = JSON.stringify([filter, repeats]);
  return html`
    <${Card}>
      <form key=${JSON.stringify(filter)} class="toolbar" onSubmit=${submit(search)}>
        <${Field} label="Text" name="text" type="search" placeholder="Any" defaultValue=${filter.text} />
        <${Field} label="Key" name="key" type="search" placeholder="Any" defaultValue=${filter.key} />
        <${Field} label="Header" name="header" type="search" placeholder="name: value" defaultValue=${filter.header} />
        <${Position} label="Start at" from=${filter.from} choices=${{ newest: isSearch ? "Default (oldest)" : "Newest" }} />
        <${PartitionField} topic=${topic} defaultValue=${filter.partition} />
        <button class="primary">Search</button>
      </form>
      ${isSearch
        ? html`<${SearchResults} key=${key} topic=${topic} filter=${filter} />`
        : html`<${Browse} key=${key} ...${{ topic, filter, query }} />`}
    <//>`;
}
