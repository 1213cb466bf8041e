// @ts-check
// The list of users, and the page of one user.
import { DialogButton } from "../components/dialog.js";
import { Badge, Empty, Loaded, Notice } from "../components/feedback.js";
import { Search } from "../components/form.js";
import { Card, Facts, Header } from "../components/page.js";
import { SortedTable } from "../components/sorted-table.js";
import { Table } from "../components/table.js";
import { get, list } from "../lib/api.js";
import { NONE, bytes, count, expiry, plural, sentence } from "../lib/format.js";
import { html, useState } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { link, navigate } from "../lib/router.js";
import { loadSortedPage } from "../lib/sorting.js";
import { formatSize } from "../lib/units.js";
import { CreateUser, EditUser, OutcomeDialog, RotateUser, TOPIC_RIGHTS, userPath } from "./user-settings.js";

/**
 * @import { Column } from "../lib/sorting.js"
 * @import { Query, Resource } from "../lib/types.js"
 * @import { OnChange, User } from "./user-settings.js"
 * @typedef {User & {acls: Record<string, string>[]}} UserDetails
 */

// Each request makes the coordinator confirm its leadership.
const REFRESH_MS = 15_000;
const TONES = { active: "good", expiring: "warn", expired: "bad" };
const SOURCES = { cluster: "Cluster", file: "Auth file", both: "Auth file, imported" };

/** @type {(user: User) => unknown} */
const statusBadge = ({ status }) => html`<${Badge} tone=${TONES[status]}>${sentence(status)}<//>`;

/** @param {User} user */
function describeRights(user) {
  if (user.admin) return "admin";
  const topics = TOPIC_RIGHTS.map((right) => user[right].length && `${right} ${user[right].join(", ")}`);
  const rights = [user.monitor && "monitor", ...topics, user.acls_count && plural(user.acls_count, "ACL")];
  return rights.filter(Boolean).join(" · ") || NONE;
}

/** @param {User} user */
function describeUsage({ usage, quotas }) {
  if (!usage) return NONE;
  return [
    quotas.partitions && `${count(usage.partitions)} of ${plural(quotas.partitions, "partition")}`,
    quotas.stored_bytes && `${bytes(usage.stored_bytes)} of ${formatSize(Number(quotas.stored_bytes))}`,
  ].filter(Boolean).join(" · ");
}

/** @type {Column<User>[]} */
const COLUMNS = [
  ["Name", ({ name }) => html`<a href=${link("users", name)} title=${name}>${name}</a>`, "name", "name"],
  ["Status", statusBadge, "", "status"],
  ["Credential", ({ kind }) => sentence(kind), "", "kind"],
  ["Rights", describeRights, "clip"],
  ["Quota usage", describeUsage],
  ["Defined in", ({ source }) => SOURCES[source], "", "source"],
  ["Expires", ({ expires }) => expiry(expires), "number muted", "expires"],
];

const ACL_COLUMNS = ["permission", "operation", "resource_type", "pattern_type", "name"].map((field) =>
  [sentence(field.replace("_", " ")), (/** @type {Record<string, string>} */ acl) => acl[field]]);

/**
 * Return a listener for the outcome of a change, and the dialog that shows it.
 * @param {() => void} done Called once the outcome is dismissed, or at once if there is nothing to show.
 * @returns {[OnChange, unknown]}
 */
function useOutcome(done) {
  const [outcome, setOutcome] = useState(null);
  function onClose() {
    setOutcome(null);
    done();
  }
  return [
    (result) => (result.token || result.unconfirmed_nodes.length || result.different_auth_file_nodes?.length ? setOutcome(result) : done()),
    outcome && html`<${OutcomeDialog} outcome=${outcome} onClose=${onClose} />`,
  ];
}

/** @param {{query: Query}} props */
export function Users({ query }) {
  const load = (/** @type {AbortSignal} */ signal) =>
    loadSortedPage(({ limit, page }) => list("users", { prefix: query.q, limit, page }, signal), query, 50);
  const resource = useResource(load, [query], REFRESH_MS);
  const [onChange, dialog] = useOutcome(resource.reload);
  return html`
    <${Header} title="Users">
      <${Search} label="Filter by prefix" value=${query.q} />
      <${CreateUser} onChange=${onChange} />
    <//>
    <${Card}>
      <${SortedTable} columns=${COLUMNS} resource=${resource} query=${query}>
        <${Empty} title=${query.q ? "No matching users" : "No users yet"} />
      <//>
    <//>
    ${dialog}`;
}

/**
 * List only the rights that the user has.
 * @param {User} user
 */
function rightsOf(user) {
  if (user.admin) return [["Admin", "All rights"]];
  /** @type {[string, string[]][]} */
  const lists = [
    ["Publish to", user.publish],
    ["Read from", user.read],
    ["Fetch from", user.fetch],
    ["Describe", user.describe],
    ["Manage", user.manage],
    ["Subscriptions and groups", user.subscriptions],
  ];
  const rights = lists.filter(([, names]) => names.length).map(([label, names]) => [label, html`<code>${names.join(", ")}</code>`]);
  if (user.read.length && !user.subscriptions.length) rights.push(["Subscriptions and groups", "Those that it creates; it cannot delete subscriptions"]);
  if (user.monitor) rights.push(["Monitor", "Yes"]);
  return rights.length ? rights : [["Topics", user.acls_count ? "Only through Kafka ACLs" : "No access"]];
}

/**
 * List the quotas that are set, with their usage if it is measured.
 * @param {User} user
 */
export function quotaFacts({ quotas, usage }) {
  const limits = [
    quotas.stored_bytes && ["Storage", `${usage ? `${bytes(usage.stored_bytes)} of ` : ""}${formatSize(Number(quotas.stored_bytes))}`],
    quotas.partitions && ["Partitions", `${usage ? `${count(usage.partitions)} of ` : ""}${count(quotas.partitions)}`],
    quotas.connections && ["Connections", count(quotas.connections)],
    quotas.requests_per_s && ["Requests", `${count(quotas.requests_per_s)}/s`],
    quotas.publish_bytes_per_s && ["Publishing", `${formatSize(Number(quotas.publish_bytes_per_s))}/s`],
    quotas.read_bytes_per_s && ["Reading", `${formatSize(Number(quotas.read_bytes_per_s))}/s`],
  ].filter(Boolean);
  return limits.length ? limits : [["All quotas", "Unlimited"]];
}

/** @param {UserDetails} user */
function details(user) {
  const credential = [sentence(user.kind), ...user.scram].join(", ");
  return html`
    ${user.source !== "cluster" && html`
      <${Notice}>This user is in the auth file. To edit it here, import the file and delete the user's line on every node.<//>`}
    ${user.previous_secret_expires && html`
      <${Notice}>The previous secret is valid until ${expiry(user.previous_secret_expires)}.<//>`}
    <div class="columns">
      <${Card} title="Rights"><${Facts} items=${rightsOf(user)} /><//>
      <${Card} title="Quotas" note="rates and connections count per node"><${Facts} items=${quotaFacts(user)} /><//>
    </div>
    <${Card} title="Credential">
      <${Facts} items=${[["Kind", credential], ["Expires", expiry(user.expires)]]} />
    <//>
    ${user.acls.length > 0 && html`<${Card} title="Kafka ACLs"><${Table} columns=${ACL_COLUMNS} rows=${user.acls} /><//>`}`;
}

/** @param {{name: string}} props */
export function UserPage({ name }) {
  /** @type {Resource<UserDetails>} */
  const resource = useResource((/** @type {AbortSignal} */ signal) => get(userPath(name), {}, signal), [name], REFRESH_MS);
  const { data: user, reload } = resource;
  const [onChange, changeDialog] = useOutcome(reload);
  const [onRevoke, revokeDialog] = useOutcome(() => navigate(link("users")));
  return html`
    <${Header} section="users" title=${name} badge=${user && statusBadge(user)}>
      ${user?.source === "cluster" && html`
        <${EditUser} user=${user} onChange=${onChange} />
        ${["token", "password"].includes(user.kind) && html`<${RotateUser} user=${user} onChange=${onChange} />`}
        <${DialogButton} danger label="Revoke" title="Revoke user" confirmName=${name} onDone=${onRevoke}
          changes=${() => [{ method: "DELETE", path: userPath(name) }]}>
          <p>This deletes the user with its ACLs and quotas, and closes its connections.</p>
        <//>`}
    <//>
    <${Loaded} resource=${resource}>${details}<//>
    ${changeDialog}${revokeDialog}`;
}
