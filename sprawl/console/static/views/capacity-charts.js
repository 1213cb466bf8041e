// @ts-check
// Plots of one node's CPU saturation and projected disk usage.
import { Chart } from "../components/chart.js";
import { duration, percent } from "../lib/format.js";
import { html } from "../lib/preact.js";

/** @typedef {{ start_s: number, step_s: number, values: (number | null)[] }} Series */

const LIMIT = { label: "Limit", color: "bad", kind: "dashed" };
const CPU_SERIES = [
  { label: "Measured", color: "accent", kind: "area" },
  { label: "Forecast", color: "violet", kind: "dashed" },
  LIMIT,
];
const DISK_SERIES = [{ label: "Projected", color: "violet", kind: "area" }, LIMIT];

/** @param {Series} series */
const offsets = ({ start_s, step_s, values }) => values.map((_, at) => start_s + at * step_s);

/** @param {number} seconds */
const fromNow = (seconds) => (seconds ? `+${String(duration(seconds))}` : "now");

/** @param {{ history: Series, forecast: Series }} props */
export function CpuChart({ history, forecast }) {
  const now = Date.now() / 1000;
  const times = [...offsets(history), ...offsets(forecast)].map((offset) => now + offset);
  const first = Math.max(0, history.values.findIndex((value) => value !== null));
  const data = [
    times,
    [...history.values, ...forecast.values.map(() => null)],
    [...history.values.map(() => null), ...forecast.values],
    times.map(() => 100),
  ].map((column) => column.slice(first));
  return html`<${Chart} label="CPU saturation" data=${data} series=${CPU_SERIES} format=${percent} />`;
}

/** @param {{ projection: Series }} props */
export function DiskChart({ projection }) {
  const data = [offsets(projection), projection.values, projection.values.map(() => 100)];
  return html`<${Chart} label="Projected disk usage" data=${data} series=${DISK_SERIES}
    format=${percent} formatTime=${fromNow} />`;
}
