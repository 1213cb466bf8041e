// Keeps the last 15 minutes of polled values for charts, across navigation within the tab.

const WINDOW_S = 900;
const GAP_S = 30;
const SERIES_MAX = 500;
const series = new Map();

export const columnsOf = (rows) => rows[0].map((_, column) => rows.map((row) => row[column]));

/** Append a sample, and return the series as columns: [times, first values, second values, ...]. */
export function record(name, values) {
  const now = Date.now() / 1000;
  const rows = (series.get(name) ?? []).filter(([at]) => at > now - WINDOW_S && at < now);
  if (now - rows.at(-1)?.[0] > GAP_S) rows.push([now - 1, ...values.map(() => null)]);
  rows.push([now, ...values.map(Number)]);
  series.delete(name);
  series.set(name, rows);
  if (series.size > SERIES_MAX) series.delete(series.keys().next().value);
  return columnsOf(rows);
}
