import { ConsumerWarnings, useWarnings } from "../components/diagnosis.js";
import { Loaded } from "../components/feedback.js";
import { Card, Facts, Header, Stats } from "../components/page.js";
import { get } from "../lib/api.js";
import { bytes, count, expiry, sum } from "../lib/format.js";
import { html, useState } from "../lib/preact.js";
import { POLL_MS, useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { useRoute } from "../lib/router.js";
import { BacklogChart, BackloggedSubscriptions, ThroughputChart, backlogStats, useClusterActivity } from "./overview-backlog.js";
import { Anomalies, Forecast } from "./overview-forecast.js";
import { HealthBadge } from "./overview-health.js";
import { JobBatchWarnings, useStuckJobBatches } from "./overview-job-batches.js";
import { LeaderMoves } from "./overview-moves.js";
import { Nodes, Storage } from "./overview-nodes.js";
import { Operations, QuotaWarnings, ScheduleWarnings, useExhaustedQuotas, useSchedules } from "./overview-operations.js";
import { UpgradeNotice } from "./overview-upgrade.js";
import { MirrorWarnings, useStalledMirrors } from "./topic-mirror.js";
import { quotaFacts } from "./users.js";

const total = (cluster, field) => sum(cluster.members, (member) => member.load?.[field]);

function LoadAnalysis({ cluster, nodeId }) {
  const anomalies = useResource((signal) => get("ai/anomalies", {}, signal), [], 15_000);
  return html`
    <div class="stack">
      <div class="columns">
        <${Forecast} cluster=${cluster} nodeId=${nodeId} anomalies=${anomalies} />
        <${Anomalies} nodeId=${nodeId} anomalies=${anomalies} />
      </div>
      ${cluster.members.length > 1 && html`<${LeaderMoves} />`}
    </div>`;
}

function Dashboard({ cluster, schedules }) {
  const [isAnalysisOpen, setAnalysisOpen] = useState(Boolean(useRoute().query.forecast));
  const node = useResource((signal) => get("v1/node", {}, signal), [], 15_000);
  const activity = useClusterActivity();
  const alive = cluster.members.filter((member) => member.liveness === "alive");
  const nodeId = node.data?.node_id;
  return html`
    <${Stats} items=${[
      ...backlogStats(activity.data),
      ["Published", count(total(cluster, "appended_per_s")), "msg/s"],
      ["Read", count(total(cluster, "delivered_per_s")), "msg/s"],
      ["Topics", count(node.data?.topics)],
      ["Nodes up", alive.length, `of ${cluster.members.length}`],
    ]} />
    <div class="columns">
      <${BackloggedSubscriptions} />
      <${BacklogChart} activity=${activity} />
    </div>
    <div class="columns">
      <${ThroughputChart} activity=${activity}
        note="msg/s, ${bytes(total(cluster, "appended_bytes_per_s"))}/s published. Reads include searches" />
      <${Operations} node=${node.data} schedules=${schedules} />
    </div>
    <${Nodes} cluster=${cluster} nodeId=${nodeId} withLoad />
    <${Storage} nodeId=${nodeId} />
    <details open=${isAnalysisOpen} onToggle=${(event) => setAnalysisOpen(event.target.open)}>
      <summary>Forecast, anomalies and leader moves</summary>
      ${isAnalysisOpen && html`<${LoadAnalysis} cluster=${cluster} nodeId=${nodeId} />`}
    </details>`;
}

function Access({ cluster }) {
  const { caller } = useRights();
  const patterns = (list) => (list.length ? html`<code>${list.join(", ")}</code>` : null);
  return html`
    <${BackloggedSubscriptions} />
    <${Card} title="Your access" note="Load and forecasts need the monitor right"
      actions=${html`<a class="button" href="#/topics">Browse topics</a>`}>
      <${Facts} items=${[
        ["Name", caller.name],
        ["Read", patterns(caller.read)],
        ["Fetch", patterns(caller.fetch ?? [])],
        ["Publish", patterns(caller.publish)],
        ["Describe", patterns(caller.describe)],
        ["Manage", patterns(caller.manage ?? [])],
        ["Own subscriptions", patterns(caller.subscriptions)],
        ["Expires", expiry(caller.expires)],
      ]} />
    <//>
    <${Card} title="Your quotas" note="rates and connections count per node"><${Facts} items=${quotaFacts(caller)} /><//>
    <${Nodes} cluster=${cluster} />`;
}

export function Overview() {
  const { monitor } = useRights();
  const cluster = useResource((signal) => get("v1/cluster", { load: monitor }, signal), [monitor], POLL_MS);
  const subscriptions = useWarnings("v1/diagnoses");
  const groups = useWarnings("v1/group-diagnoses");
  const mirrors = useStalledMirrors();
  const schedules = useSchedules();
  const failing = {
    ...schedules,
    data: schedules.data && { items: schedules.data.items.filter((one) => one.error), isComplete: !schedules.data.next },
  };
  const batches = useStuckJobBatches();
  const quotas = useExhaustedQuotas();
  const badge = html`<${HealthBadge} warnings=${[subscriptions, groups, mirrors, failing, batches, quotas]} />`;
  return html`
    <${Header} title="Overview" badge=${badge}>
      ${cluster.data && html`<span class="muted">Version ${cluster.data.version}</span>`}
    <//>
    <${UpgradeNotice} cluster=${cluster.data} />
    <${ConsumerWarnings} warnings=${subscriptions.data?.items} />
    <${ConsumerWarnings} warnings=${groups.data?.items} />
    <${MirrorWarnings} stalled=${mirrors.data?.items} />
    <${ScheduleWarnings} failing=${failing.data?.items} />
    <${JobBatchWarnings} stuck=${batches.data?.items} />
    <${QuotaWarnings} exhausted=${quotas.data.items} />
    <${Loaded} resource=${cluster}>
      ${(data) => html`<${monitor ? Dashboard : Access} cluster=${data} schedules=${schedules} />`}
    <//>`;
}
