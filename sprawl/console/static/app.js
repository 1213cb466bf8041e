// The entry point: identifies the caller, then shows the view that the URL names.
import { Empty, Loaded, Notice } from "./components/feedback.js";
import { Shell } from "./components/shell.js";
import { get } from "./lib/api.js";
import { html, render, useErrorBoundary, useEvent } from "./lib/preact.js";
import { ignoreRepeatedPresses, useResource } from "./lib/resource.js";
import { Caller, useRights } from "./lib/rights.js";
import { useRoute } from "./lib/router.js";
import { Capacity } from "./views/capacity.js";
import { Group } from "./views/group.js";
import { Groups } from "./views/groups.js";
import { JobBatchPage, JobBatches } from "./views/job-batches.js";
import { Login } from "./views/login.js";
import { JobPage } from "./views/job.js";
import { Overview } from "./views/overview.js";
import { SchedulePage, Schedules } from "./views/schedules.js";
import { Subscription } from "./views/subscription.js";
import { Subscriptions } from "./views/subscriptions.js";
import { TaskFailures } from "./views/task-failures.js";
import { Topic } from "./views/topic.js";
import { DeletedTopics } from "./views/topics-deleted.js";
import { Topics } from "./views/topics.js";
import { UserPage, Users } from "./views/users.js";

function NotFound() {
  return html`<${Empty} title="Page not found"><a href="#/">Go to the overview</a><//>`;
}

const REQUIRED_RIGHTS = { capacity: "the monitor right", users: "the admin right", messages: "the right to read or publish a topic" };

function Forbidden({ section }) {
  const { caller } = useRights();
  const title = caller.authentication ? `This page needs ${REQUIRED_RIGHTS[section]}` : "Authentication is off, so there are no users";
  return html`<${Empty} title=${title}><a href="#/">Go to the overview</a><//>`;
}

function viewFor({ section, name, query }) {
  if (!section) return Overview;
  if (section === "topics") return name ? Topic : query.deleted ? DeletedTopics : Topics;
  if (section === "subscriptions") return name ? Subscription : Subscriptions;
  if (section === "failures") return TaskFailures;
  if (section === "batches") return name ? JobBatchPage : JobBatches;
  if (section === "schedules") return name ? SchedulePage : Schedules;
  if (section === "groups") return name ? Group : Groups;
  if (section === "users") return name ? UserPage : Users;
  if (section === "capacity") return Capacity;
  return section === "messages" ? JobPage : NotFound;
}

function Page({ route }) {
  const [error] = useErrorBoundary((cause) => console.error(cause));
  const { opens } = useRights();
  if (error) return html`<${Notice} tone="bad">This page failed to render: ${error.message}<//>`;
  return html`<${opens(route.section) ? viewFor(route) : Forbidden} ...${route} />`;
}

function App() {
  const route = useRoute();
  const caller = useResource((signal) => get("v1/whoami", {}, signal), [], 30_000);
  useEvent("sprawl:unauthorized", caller.reload);
  if (caller.error?.status === 401) return html`<${Login} error=${caller.error} />`;
  if (!caller.data) return html`<main class="centered"><${Loaded} resource=${caller} /></main>`;
  return html`
    <${Caller.Provider} value=${caller.data}>
      <${Shell} route=${route}>
        <${Page} key=${`${route.section}/${route.name}`} route=${route} />
      <//>
    <//>`;
}

ignoreRepeatedPresses();
render(html`<${App} />`, document.getElementById("app"));
