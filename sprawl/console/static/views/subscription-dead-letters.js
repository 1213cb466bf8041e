import { DialogButton } from "../components/dialog.js";
import { Empty, Failure, Loaded, Notice } from "../components/feedback.js";
import { Field, options } from "../components/form.js";
import { MessageTable } from "../components/messages.js";
import { Card } from "../components/page.js";
import { Pager } from "../components/table.js";
import { TaskFilter, taskLink } from "../components/task-filter.js";
import { find, get, post, request, subscriptionPath } from "../lib/api.js";
import { NONE, ago, plural, sentence } from "../lib/format.js";
import { fillPage, splitReason } from "../lib/messages.js";
import { html } from "../lib/preact.js";
import { POLL_MS, VERSION_CHECK_MS, newIdempotencyKey, useAction, useResource } from "../lib/resource.js";
import { link, queryString, withQuery } from "../lib/router.js";

const CAUSES = { "": "Any", max_attempts: "Out of attempts", terminated: "Rejected by a consumer" };
const TONES = { done: "good", failed: "bad", cancelled: "warn" };
const header = (letter, name) => letter.headers[`dead-letter-${name}`];
const TASK_HEADER = "sprawl-task";
const taskOf = (letter) => (typeof letter.headers[TASK_HEADER] === "string" ? letter.headers[TASK_HEADER] : null);
const COLUMNS = [
  ["Reason", (letter) => splitReason(letter).reason ?? CAUSES[header(letter, "cause")], "clip"],
  ["Attempts", (letter) => header(letter, "attempts"), "number"],
];

function Job({ job, onCancel }) {
  const cancel = useAction(onCancel);
  const isRunning = job.state === "running";
  return html`
    <${Notice} tone=${TONES[job.state]}>
      <strong>${sentence(job.action)} ${job.state}: ${plural(job.messages, "message")}</strong>
      <span>${job.error ?? (job.finished && ago(job.finished))}</span>
      ${isRunning && html`<progress aria-label="Progress" max=${job.total} value=${job.scanned} />`}
      ${isRunning && onCancel && html`<button onClick=${cancel.run}>Stop</button>`}
    <//>
    <${Failure} error=${cancel.error} />`;
}

/** A purge, a redrive or retention can remove the position of a page. The list then starts again. */
async function loadLetters(path, query, signal) {
  const load = (from) => fillPage((page) => get(`${path}/dead-letters`, { ...page, task: query.task }, signal), from);
  try {
    return await load(query.page || "earliest");
  } catch (error) {
    if (error.status !== 410 && error.problem?.code !== "invalid_cursor") throw error;
    if (query.page) location.replace(withQuery({ ...query, page: "" }));
    return load("earliest");
  }
}

export function DeadLetters({ subscription, rights, query }) {
  const { name } = subscription;
  const path = subscriptionPath(name);
  const { task } = query;
  const headers = task ? { [TASK_HEADER]: task } : undefined;
  const scope = task ? html`the dead letters of the task <code>${task}</code>` : null;
  const taskColumn = ["Task", (letter) => (taskOf(letter) ? taskLink(taskOf(letter), query) : NONE), "clip"];
  const job = useResource((signal) => find(`${path}:redrive`, signal), [], POLL_MS);
  const letters = useResource(
    (signal) => loadLetters(path, query, signal),
    [query.page, task],
    VERSION_CHECK_MS,
    [subscription.dead_letter_depth, subscription.dead_letters, job.data?.id, job.data?.state],
  );
  const start = (body) => post(`${path}:redrive`, body).then(job.reload);
  const cancel = () => request("DELETE", `${path}:redrive`).then(job.reload);
  const redrive = ({ cause, limit, rate }, id) => start({
    id,
    filter: cause || task ? { cause: cause || undefined, headers } : undefined,
    limit: Number(limit) || undefined,
    rate: Number(rate) || undefined,
  });
  const letterActions = (letter) => html`
    <a class="button" href=${link("messages", header(letter, "origin")) + queryString({ subscription: name })}>
      Explain
    </a>
    ${rights.manage && html`
      <${DialogButton} label="Redrive message" action=${() => start({ filter: { ids: [letter.id] } })}>
        <p>This delivers the message to <strong>${name}</strong> again.</p>
      <//>`}`;
  const actions = html`
    <button onClick=${letters.reload}>Refresh</button>
    ${rights.own && html`
      <${DialogButton} danger label="Purge" title="Purge dead letters" confirmName=${name}
        onDone=${job.reload}
        changes=${() => [{ method: "POST", path: `${path}:purge-dead-letters`, body: { id: newIdempotencyKey(), filter: headers && { headers } } }]}>
        <p>This discards ${scope ?? "all dead letters of the subscription"}. They can no longer be redriven.</p>
      <//>`}
    ${rights.manage && html`
      <${DialogButton} primary label="Redrive" title="Redrive dead letters" action=${redrive}>
        <p>This delivers ${scope ?? "them"} to <strong>${name}</strong> again, and to no other subscription.</p>
        <${Field} as="select" label="Cause" name="cause">${options(CAUSES)}<//>
        <${Field} label="Number of messages" name="limit" type="number" min="1" placeholder="All" />
        <${Field} label="Messages per second" name="rate" type="number" min="1" placeholder="Unlimited" />
      <//>`}`;
  return html`
    <${Failure} error=${job.error} />
    ${job.data && html`<${Job} job=${job.data} onCancel=${rights.manage && cancel} />`}
    <${Card} title="Dead letters" note="oldest first" actions=${actions}>
      <${TaskFilter} query=${query} />
      <${Loaded} resource=${letters}>
        ${({ messages, next }) => html`
          <${MessageTable} messages=${messages} columns=${messages.some(taskOf) ? [taskColumn, ...COLUMNS] : COLUMNS} actions=${letterActions}>
            <${Empty} title=${next || query.page ? "No dead letters on this page" : task ? "No dead letters of this task" : "No dead letters"}>
              Messages appear here when a consumer rejects them or they run out of attempts.
            <//>
          <//>
          <${Pager} query=${query} next=${next} />`}
      <//>
    <//>`;
}
