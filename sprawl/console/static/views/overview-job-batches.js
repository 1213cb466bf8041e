// @ts-check
// The job batches that wait for an operator.
import { Notice } from "../components/feedback.js";
import { get } from "../lib/api.js";
import { count } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { link, queryString } from "../lib/router.js";

/**
 * @import { Findings, Resource } from "../lib/types.js"
 * @import { Summary } from "./job-batches.js"
 */

const POLL_MS = 30_000;
const SHOWN_MAX = 3;
const PAGES_MAX = 10;

/**
 * @param {AbortSignal} signal
 * @returns {Promise<Findings<Summary>>}
 */
async function loadStuck(signal) {
  /** @type {Findings<Summary>} */
  const found = { items: [], isComplete: true };
  for (const state of ["held", "publishing"]) {
    let token = "";
    for (let index = 0; index < PAGES_MAX && found.items.length <= SHOWN_MAX; index++) {
      /** @type {{job_batches: Summary[], next_page_token: string | null}} */
      const page = await get("v1/job-batches", { state, page_token: token }, signal);
      found.items.push(...page.job_batches.filter(({ error }) => state === "held" || error));
      token = page.next_page_token ?? "";
      if (!token) break;
    }
    found.isComplete &&= !token;
  }
  return found;
}

/** @type {() => Resource<Findings<Summary>>} */
export const useStuckJobBatches = () => useResource(loadStuck, [], POLL_MS);

/** @type {(batch: Summary) => string} */
const causeOf = ({ state, error, total_counts: { dead, lost } }) =>
  (state === "held" ? `is held, with ${count(dead)} dead and ${count(lost)} lost members.` : `cannot publish its final job: ${error}`);

/** @param {{stuck?: Summary[]}} props */
export function JobBatchWarnings({ stuck = [] }) {
  const hidden = stuck[SHOWN_MAX];
  return stuck.length > 0 && html`
    <${Notice} tone="warn">
      <ul class="problems">
        ${stuck.slice(0, SHOWN_MAX).map((one) => html`
          <li>Job batch <a href=${link("batches", one.id)}>${one.id}</a> ${causeOf(one)}</li>`)}
        ${hidden && html`
          <li><a href=${link("batches") + queryString({ state: hidden.state })}>More job batches</a> cannot continue.</li>`}
      </ul>
    <//>`;
}
