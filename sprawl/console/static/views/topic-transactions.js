// @ts-check
// Names the open transactions that keep readers from a topic's newest messages.
import { DialogButton } from "../components/dialog.js";
import { Notice } from "../components/feedback.js";
import { get } from "../lib/api.js";
import { count, duration, plural } from "../lib/format.js";
import { html, useRef } from "../lib/preact.js";
import { POLL_MS, useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";

/**
 * @import { Resource, Topic } from "../lib/types.js"
 * @typedef {{id: string, state: string, age_s: number, timeout_s: number, partitions: {topic: string}[]}} Transaction
 */

const SHOWN_MAX = 3;

/** @param {{transaction: Transaction, reload: () => void}} props */
function OpenTransaction({ transaction: { id, age_s: ageS, timeout_s: timeoutS }, reload }) {
  return html`
    <div class="row">
      <span>Transaction <code>${id}</code> has been open for ${duration(ageS)}, and times out after ${duration(timeoutS)}.</span>
      ${useRights().admin && html`
        <${DialogButton} danger label="Abort" title="Abort transaction" onDone=${reload}
          changes=${() => [{ method: "POST", path: `v1/transactions/${encodeURIComponent(id)}:abort`, body: {} }]}>
          <p>This discards the transaction's messages in all topics. The other messages become readable.</p>
        <//>`}
    </div>`;
}

/** @param {{name: string, blocked: Topic["partitions"], reload: () => void}} props */
function BlockedPartitions({ name, blocked: [first, ...others], reload }) {
  /** @type {Resource<{transactions: Transaction[]}>} */
  const { data } = useResource((/** @type {AbortSignal} */ signal) => get("v1/transactions", {}, signal), [], POLL_MS);
  const open = data?.transactions.filter(({ state, partitions }) => state === "open" && partitions.some(({ topic }) => topic === name));
  return html`
    <${Notice} tone="warn">
      <div class="problems transactions">
        <strong>
          An open transaction blocks partition ${first?.partition} from offset ${count(first?.last_stable_offset)}${
            others.length > 0 && `, and ${plural(others.length, "other partition")}`}.
        </strong>
        <span>Searches, the live tail and subscriptions get the later messages only once it ends.</span>
        ${open?.slice(0, SHOWN_MAX).map((one) => html`<${OpenTransaction} key=${one.id} transaction=${one} reload=${reload} />`)}
      </div>
    <//>`;
}

/**
 * Warn about the partitions that stay blocked at one offset for two polls. Most transactions are shorter.
 * @param {{topic: Topic, reload: () => void}} props
 */
export function TransactionNotice({ topic, reload }) {
  /** @type {{current: Topic[]}} */
  const polls = useRef([]);
  if (polls.current[0] !== topic) polls.current = [topic, ...polls.current.slice(0, 1)];
  const before = polls.current[1]?.partitions ?? [];
  const blocked = topic.partitions.filter(({ partition, last_stable_offset: offset }) =>
    offset !== undefined && offset === before[partition]?.last_stable_offset && offset < before[partition].high_offset);
  return blocked.length > 0 && html`<${BlockedPartitions} name=${topic.name} blocked=${blocked} reload=${reload} />`;
}
