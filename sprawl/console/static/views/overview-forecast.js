// The serving node's measured load, its forecast and its anomalies.
import { Chart } from "../components/chart.js";
import { Empty, Loaded } from "../components/feedback.js";
import { options } from "../components/form.js";
import { Card } from "../components/page.js";
import { Table } from "../components/table.js";
import { get } from "../lib/api.js";
import { ago, bytes, compact, percent, sum } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { navigate, queryString, useRoute } from "../lib/router.js";
import { columnsOf } from "../lib/samples.js";

const RESOURCES = {
  message_rate: "Messages/s",
  network: "Network/s",
  saturation: "CPU saturation",
  utilization: "Utilization",
  cpu: "Host CPU",
  memory: "Memory",
  disk: "Disk",
};
const FORMATS = { "messages/s": compact, "bytes/s": bytes, percent };
const SERIES = [
  { label: "Measured", color: "accent", kind: "area" },
  { label: "Forecast", color: "violet", kind: "dashed" },
  { label: "Interval", color: "violet", kind: "bound" },
  { color: "violet", kind: "bound" },
  { label: "Anomaly", color: "bad", kind: "points" },
];
const STEP_S = 20;
const ANOMALIES_SHOWN = 20;
const seconds = (text) => Date.parse(text) / 1000;

/** Average one-second samples into chart rows, starting at the first measurement. */
function measuredRows({ start, values }, anomalies) {
  const rows = [];
  for (let index = 0; index < values.length; index += STEP_S) {
    const known = values.slice(index, index + STEP_S).filter((value) => value !== null);
    if (!known.length && !rows.length) continue;
    const at = seconds(start) + index;
    const mean = known.length ? sum(known, Number) / known.length : null;
    const anomaly = anomalies.find((one) => Math.floor((seconds(one.timestamp) - at) / STEP_S) === 0);
    rows.push([at, mean, null, null, null, anomaly?.value ?? null]);
  }
  return rows;
}

function ForecastChart({ resource, anomalies }) {
  const load = (signal) => Promise.all([
    get("v1/node/history", { resource, step_s: 1, count: 3600 }, signal),
    get("ai/predictions", { resource }, signal),
  ]);
  const result = useResource(load, [resource], STEP_S * 1000);
  function chart([history, { steps, timestamp, step_seconds }]) {
    const rows = [
      ...measuredRows(history, anomalies.filter((one) => one.resource === resource && !one.name)),
      ...steps.map(({ prediction, upper, lower }, index) =>
        [seconds(timestamp) + (index + 1) * step_seconds, null, prediction, upper, lower, null]),
    ];
    return html`<${Chart} label="Forecast" data=${columnsOf(rows)} series=${SERIES} band=${[3, 4]}
      format=${FORMATS[history.unit]} />`;
  }
  if (result.error?.problem?.needed) return html`<${Empty} title="Collecting samples" />`;
  return html`<${Loaded} resource=${result}>${chart}<//>`;
}

function PredictorOff() {
  return html`
    <${Empty} title="The predictor is off">Start the node with <code>SPRAWL_ENABLE_AI=true</code>.<//>`;
}

export function Forecast({ cluster, nodeId, anomalies }) {
  // The message rate of a node that leads no slots is always zero.
  const isFollower = cluster.members.some((one) => one.node_id === nodeId && !one.leads);
  const { forecast: resource = isFollower ? "network" : "message_rate" } = useRoute().query;
  const select = html`
    <select aria-label="Resource" value=${resource}
      onChange=${(event) => navigate(`#/${queryString({ forecast: event.target.value })}`)}>
      ${options(RESOURCES)}
    </select>`;
  return html`
    <${Card} title="Forecast" note=${nodeId && `next hour, ${nodeId}`} actions=${select}>
      <${Loaded} resource=${anomalies}>
        ${(data) => html`
          <${data.enabled ? ForecastChart : PredictorOff} resource=${resource} anomalies=${data.anomalies} />`}
      <//>
    <//>`;
}

const ANOMALY_COLUMNS = [
  ["When", (one) => html`<span title=${one.timestamp}>${ago(one.timestamp)}</span>`],
  ["Series", (one) => one.name || RESOURCES[one.resource], "clip"],
  ["Reason", (one) => one.reason, "wrap"],
];

export function Anomalies({ nodeId, anomalies }) {
  return html`
    <${Card} title="Anomalies" note=${nodeId}>
      <${Loaded} resource=${anomalies}>
        ${(data) => html`
          <${Table} columns=${ANOMALY_COLUMNS} rows=${data.anomalies.slice(0, ANOMALIES_SHOWN)}>
            ${data.enabled
              ? html`<${Empty} title="No anomalies">Unusual load is listed here and marked on the forecast.<//>`
              : html`<${PredictorOff} />`}
          <//>`}
      <//>
    <//>`;
}
