// @ts-check
// One job in one subscription: its state, progress, result or error, and attempts.
import { Notice } from "../components/feedback.js";
import { progressBar, progressText } from "../components/job-state.js";
import { wholeKey } from "../components/key.js";
import { Card, Facts } from "../components/page.js";
import { Payload } from "../components/payload.js";
import { ago, count, sentence } from "../lib/format.js";
import { formatKey } from "../lib/notation.js";
import { html } from "../lib/preact.js";
import { useRights } from "../lib/rights.js";
import { link, queryString } from "../lib/router.js";
import { StepTimeline } from "./job-steps.js";
import { timeUntil } from "./subscription-messages.js";

/** @import { JobResult, JobStatus } from "../lib/types.js" */

/** @type {(text: string | null) => unknown} */
const code = (text) => text !== null && html`<code>${text}</code>`;

/** @param {{job: JobStatus}} props */
function Summary({ job }) {
  const { subscription, topic } = job;
  const key = job.key === null ? null : wholeKey(job);
  const mayRead = useRights().read(topic);
  /** @type {(href: string, text: unknown) => unknown} */
  const linkTo = (href, text) => text !== null && (mayRead ? html`<a href=${href}>${text}</a>` : text);
  const jobsOfKey = link("subscriptions", subscription, "messages") + queryString({ key: formatKey(job) });
  const items = [
    ["Task", code(job.task ?? null)],
    ["State", sentence(job.reason)],
    ["Due", job.state === "delayed" && job.until && timeUntil(job.until)],
    ["Blocked by", linkTo(link("messages", job.blocked_by) + queryString({ subscription }), job.blocked_by)],
    ["Attempts", Boolean(job.attempts) && count(job.attempts)],
    ["Subscription", linkTo(link("subscriptions", subscription), subscription)],
    ["Topic", linkTo(link("topics", topic), topic)],
    ["Key", subscription ? linkTo(jobsOfKey, key) : key],
    ["Publisher's ID", code(job.publisher_id)],
    ["Message ID", code(job.id)],
  ];
  return html`<${Card} title="Job"><${Facts} items=${items.filter(([, value]) => value)} /><//>`;
}

/** @param {{job: JobStatus}} props */
function Progress({ job: { progress, progress_at: reportedAt, sources } }) {
  const text = progressText(progress, sources.progress);
  return html`
    <${Card} title="Progress" note="reported ${ago(reportedAt)}">
      <div class="stack job-section">${progressBar(progress)}${text && html`<pre tabindex="0">${text}</pre>`}</div>
    <//>`;
}

/** @param {{id: string, result: JobResult, source?: string}} props */
function Result({ id, result, source }) {
  if (result.encrypted !== undefined) return html`<p class="muted">The result is end-to-end encrypted, and may be an error.</p>`;
  if (result.error) return html`<pre tabindex="0">${result.error.type}: ${result.error.message}</pre>`;
  const value = result.base64 === undefined ? { payload: source } : { base64: result.base64 };
  return html`<${Payload} message=${{ id: `${id}-result`, ...value }} />`;
}

/** @param {{job: JobStatus, reload: () => void}} props */
export function JobDetails({ job, reload }) {
  const { id, result, error, subscription, batch } = job;
  const batchNotice = batch && html`
    <${Notice}><span>This is the ID of job batch <a href=${link("batches", batch.id)}>${batch.id}</a>.</span><//>`;
  if (job.topic === null) return batchNotice;
  return html`
    ${batchNotice}
    ${job.stopping && html`
      <${Notice} tone="warn">The job will not be retried, and its worker is asked to stop. The running attempt may still finish.<//>`}
    ${job.redacted && html`
      <${Notice}>Your token may not see the result, errors, workers and progress of this job.<//>`}
    <div class="columns job">
      <div class="stack">
        ${job.progress !== null && html`<${Progress} job=${job} />`}
        ${result && !(result.error && error) && html`
          <${Card} title="Result"><div class="job-section"><${Result} key=${id} id=${id} result=${result} source=${job.sources.result} /></div><//>`}
        ${error && html`<${Card} title="Last error"><div class="job-section"><pre tabindex="0">${error}</pre></div><//>`}
        <${Summary} job=${job} />
      </div>
      <${Card} title="Timeline">
        <${StepTimeline} key=${id} job=${job} reload=${reload} />
        ${subscription && !job.has_history && html`
          <p class="job-section muted">To record each attempt, turn on History in the settings of <a href=${link("subscriptions", subscription, "settings")}>${subscription}</a>.</p>`}
      <//>
    </div>`;
}
