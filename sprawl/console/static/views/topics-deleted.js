// @ts-check
// Lists the deleted topics that can still be restored.
import { DialogButton } from "../components/dialog.js";
import { Empty, Notice } from "../components/feedback.js";
import { Search } from "../components/form.js";
import { Card, Header } from "../components/page.js";
import { SortedTable } from "../components/sorted-table.js";
import { find, list, request, topicPath } from "../lib/api.js";
import { ago, bytes, count } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link, navigate } from "../lib/router.js";
import { loadSortedPage } from "../lib/sorting.js";

/**
 * @import { Column } from "../lib/sorting.js"
 * @import { Page, Query, Resource } from "../lib/types.js"
 * @typedef {{name: string, topic_id: string, messages: number, bytes: number, deleted: string}} DeletedTopic
 */

/** @param {{name: string}} props */
function RestoreEffects({ name }) {
  const { data } = useResource((/** @type {AbortSignal} */ signal) => find(topicPath(name), signal), [name]);
  if (data === undefined) return null;
  if (!data) return html`<p role="status">Consumer groups keep their offsets, unless they have committed in a newer topic with this name.</p>`;
  return html`
    <${Notice} tone="warn">
      <span>
        Another topic has this name now, so the restored one is called <code>${name}~restored-…</code>.
        Subscriptions read both topics. Consumer group offsets do not follow it to the new name.
      </span>
    <//>`;
}

/** @param {{topic: DeletedTopic, onDone?: () => void}} props */
function Restore({ topic: { name, topic_id }, onDone }) {
  async function restore() {
    const restored = await request("POST", `${topicPath(name)}:undelete`, { query: { topic_id, rename: true } });
    navigate(link("topics", restored.name));
    onDone?.();
  }
  return html`
    <${DialogButton} label="Restore" title="Restore topic" action=${restore}>
      <p>This restores <strong>${name}</strong> with its messages and settings.</p>
      <${RestoreEffects} name=${name} />
    <//>`;
}

/**
 * Say that a missing topic can be restored, before a publish takes its name.
 * @param {{name: string, reload: () => void}} props
 */
export function DeletedNotice({ name, reload }) {
  const { manage } = useRights();
  const filter = { deleted: true, prefix: name, limit: 100, page: undefined };
  /** @type {Resource<Page<DeletedTopic>>} */
  const { data } = useResource((/** @type {AbortSignal} */ signal) => list("topics", filter, signal), [name]);
  const topic = data?.items.findLast((one) => one.name === name);
  return topic && html`
    <${Notice} tone="warn">
      <span>This topic was deleted ${ago(topic.deleted)}. A publish gives its name to a new, empty topic.</span>
      ${manage(name) && html`<${Restore} topic=${topic} onDone=${reload} />`}
    <//>`;
}

/** @type {Column<DeletedTopic>[]} */
const COLUMNS = [
  ["Name", ({ name }) => name, "name", "name"],
  ["Deleted", (topic) => ago(topic.deleted), "number", "deleted"],
  ["Messages", (topic) => count(topic.messages), "number wide-only", "messages"],
  ["Size", (topic) => bytes(topic.bytes), "number wide-only", "bytes"],
];

/** @param {{query: Query}} props */
export function DeletedTopics({ query }) {
  const { manage, managesTopics } = useRights();
  const filter = { deleted: true, search: query.q };
  const load = (/** @type {AbortSignal} */ signal) =>
    loadSortedPage(({ limit, page }) => list("topics", { ...filter, limit, page }, signal), query, 50);
  const resource = useResource(load, [query], 5000);
  /** @type {Column<DeletedTopic>} */
  const action = ["Action", (topic) => manage(topic.name) && html`<${Restore} topic=${topic} />`, "action"];
  return html`
    <${Header} section="topics" title="Deleted"><${Search} label="Search deleted topics" value=${query.q} /><//>
    <${Card}>
      <${SortedTable} columns=${managesTopics ? [...COLUMNS, action] : COLUMNS} resource=${resource} query=${query}>
        <${Empty} title=${query.q ? "No matching deleted topics" : "No deleted topics"}>
          A deleted topic can be restored for 24 hours.
        <//>
      <//>
    <//>`;
}
