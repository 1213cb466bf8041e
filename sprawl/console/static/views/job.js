// @ts-check
// Finds a job or any other message by one of its IDs, and follows it.
import { Empty, Loaded, Notice } from "../components/feedback.js";
import { Field, submit } from "../components/form.js";
import { stateBadge } from "../components/job-state.js";
import { wholeKey } from "../components/key.js";
import { Card, Header } from "../components/page.js";
import { get, request } from "../lib/api.js";
import { parse } from "../lib/json.js";
import { sourceOfField } from "../lib/json-source.js";
import { html, useEffect, useRef } from "../lib/preact.js";
import { POLL_MS, pause, useResource } from "../lib/resource.js";
import { isAuthorized } from "../lib/rights.js";
import { link, navigate, queryString } from "../lib/router.js";
import { Explanation } from "./explain.js";
import { JobDetails } from "./job-status.js";
import { CancelJob } from "./message-cancel.js";

/**
 * @import { JobStatus, Query, Resource } from "../lib/types.js"
 * @import { Delivery } from "./message-cancel.js"
 * @typedef {{id: string, publisher_id: string | null, subscriptions: Delivery[]}} Explained
 */

// Any other ID is the publisher's, whose spaces are significant.
const BROKER_ID = /^[a-z2-7]{13}-\d+-\d+$/;
const EXPLAIN_POLL_MS = 5000;
/** A result can be 1 MiB, and changes only if the job runs again. */
const RESULT_POLL_MS = 30_000;

/** @param {{id: string, subscription: string | undefined, children?: unknown}} props */
function JobSearch({ id, subscription, children }) {
  /** @param {{id: string, subscription: string}} values */
  function search(values) {
    const wanted = BROKER_ID.test(values.id.trim()) ? values.id.trim() : values.id;
    navigate(link("messages", wanted) + queryString({ subscription: values.subscription.trim() }));
  }
  return html`
    <${Card}>
      <form key=${subscription} class="toolbar" onSubmit=${submit(search)}>
        <${Field} label="Job, task or message ID" name="id" type="search" size="36" required defaultValue=${id} />
        <${Field} label="Subscription" name="subscription" placeholder="All" defaultValue=${subscription} />
        <button class="primary">Explain</button>
      </form>
      ${children}
    <//>`;
}

/** @type {(text: string) => JobStatus} */
function decodeStatus(text) {
  const result = sourceOfField(sourceOfField(text, "result") ?? "", "json");
  return { ...parse(text), sources: { progress: sourceOfField(text, "progress"), result } };
}

/**
 * @param {string} path
 * @param {string | undefined} subscription
 * @returns {Resource<JobStatus>}
 */
function useStatus(path, subscription) {
  const hasResult = useRef(false);
  /** @param {AbortSignal} signal */
  async function load(signal) {
    if (hasResult.current) await pause(RESULT_POLL_MS);
    const job = await request("GET", `${path}:status`, { query: { subscription }, signal, decode: decodeStatus });
    hasResult.current = Boolean(job.result);
    return job;
  }
  const resource = useResource(load, [], POLL_MS);
  function reload() {
    hasResult.current = false;
    resource.reload();
  }
  return { ...resource, reload };
}

/** @param {{id: string, subscription: string | undefined}} props */
function Job({ id, subscription }) {
  const path = `v1/messages/${encodeURIComponent(id)}`;
  const status = useStatus(path, subscription);
  const job = status.data;
  const isAmbiguous = status.error?.problem?.code === "ambiguous_subscription";
  /** @type {Resource<Explained>} */
  const explained = useResource((/** @type {AbortSignal} */ signal) => get(`${path}:explain`, { subscription }, signal), [], EXPLAIN_POLL_MS);
  const message = explained.data;
  const permitted = message?.subscriptions.filter((one) => isAuthorized(one, "change_messages"));
  useEffect(() => {
    if (message) explained.reload();
  }, [job?.id, job?.state, job?.stopping]);
  // The ID may have passed to a newer job, or a seek may have repeated this one.
  useEffect(() => {
    if (job) status.reload();
  }, [message?.id, message?.subscriptions.map(({ state }) => state).join()]);
  function reload() {
    status.reload();
    explained.reload();
  }
  // A publisher may see the status of its job, but not the explanation.
  const isExplainable = message || isAmbiguous || (job && explained.error?.isTransient);
  // A publisher's ID can pass to a newer job. The key then closes the dialog of the older one.
  return html`
    <${Header} title=${(job ?? message)?.publisher_id ?? id} badge=${job && stateBadge(job)}>
      ${message && html`
        <${CancelJob} key=${message.id} id=${message.id} name=${message.publisher_id} facts=${job?.key && [["Key", wholeKey(job)]]}
          deliveries=${permitted} reload=${reload} />`}
    <//>
    <${JobSearch} id=${id} subscription=${subscription} />
    ${isAmbiguous
      ? html`<${Notice}>Several subscriptions deliver this message. Choose one to see its attempts.<//>`
      : html`<${Loaded} resource=${status}>${() => html`<${JobDetails} job=${job} reload=${reload} />`}<//>`}
    ${isExplainable && html`<${Explanation} resource=${explained} />`}`;
}

/** @param {{name: string, query: Query}} props */
export function JobPage({ name, query: { subscription } }) {
  if (name) return html`<${Job} key=${subscription ?? ""} id=${name} subscription=${subscription} />`;
  return html`
    <${Header} title="Find message" />
    <${JobSearch} id="" subscription=${subscription}>
      <${Empty} title="What happened to a job or a message?">
        Enter the ID that its publisher gave it, its Celery task ID, or the ID from its receipt.
      <//>
    <//>`;
}
