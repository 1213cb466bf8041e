// Loading, empty and error states.
import { sentence } from "../lib/format.js";
import { ClusterHealth, explainsError } from "../lib/health.js";
import { html, useContext } from "../lib/preact.js";

export function Badge({ tone = "", children }) {
  return html`<span class="badge ${tone}">${children}</span>`;
}

export function Notice({ tone = "", children }) {
  const role = tone === "bad" ? "alert" : "status";
  return html`<div class="notice ${tone}" role=${role}>${children}</div>`;
}

export function Empty({ title, children }) {
  return html`<div class="empty"><strong>${title}</strong><div>${children}</div></div>`;
}

export function Failure({ error, children }) {
  if (!error) return null;
  return html`
    <${Notice} tone="bad">
      <strong>${sentence(error.message)}</strong>
      ${error.problem?.code && html`<code>${error.problem.code}</code>`}
      ${error.problem?.outcome === "unknown" && html`<span>The request may have taken effect.</span>`}
      ${children}
    <//>`;
}

/** Show the state of a `useResource` result. The child is a function of its data. */
export function Loaded({ resource: { data, error, reload }, children }) {
  const isExplained = explainsError(useContext(ClusterHealth), error);
  return html`
    <${Failure} error=${!isExplained && error}>
      ${error?.isTransient
        ? html`<span>Retrying… ${data && "The data below may be out of date."}</span>`
        : html`<button onClick=${reload}>Try again</button>`}
    <//>
    ${data?.incomplete && html`<${Notice} tone="warn">${sentence(data.incomplete)}.<//>`}
    ${data ? children(data) : (!error || isExplained) && html`
      <div class="empty loading" role="status">${error ? "Waiting for the cluster…" : "Loading…"}</div>`}`;
}
