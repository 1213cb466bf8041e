// Time series charts.
import { clock, compact } from "../lib/format.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/preact.js";
import { useTheme } from "../lib/theme.js";
import uPlot from "../vendor/uplot.js";

const HEIGHT = 190;
const SPAN_S_MIN = 60;
const clockAt = (seconds) => clock(new Date(seconds * 1000));

function plotOptions(element, { series, band, format, formatTime, partial }, onCursor) {
  const style = getComputedStyle(element);
  const color = (name) => style.getPropertyValue(`--${name}`).trim();
  const axis = { stroke: color("muted"), font: `11px ${style.fontFamily}`, ticks: { show: false } };
  const timeLabels = (_plot, ticks, _axis, _space, step) =>
    ticks.map((at) => formatTime?.(at) ?? clockAt(at).slice(0, step < 60 ? 8 : 5));
  function shadePartial(plot) {
    if (!partial.current) return;
    const { left, top, width, height } = plot.bbox;
    plot.ctx.save();
    plot.ctx.fillStyle = `${color("warn")}26`;
    plot.ctx.fillRect(left, top, Math.max(0, Math.min(width, plot.valToPos(partial.current, "x", true) - left)), height);
    plot.ctx.restore();
  }
  return {
    width: element.clientWidth,
    height: HEIGHT,
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, points: { show: false } },
    hooks: { drawAxes: [shadePartial], setCursor: [(plot) => onCursor(plot.cursor.idx)] },
    scales: {
      x: { range: ({ data: [at] }) => [Math.min(at[0], at.at(-1) - SPAN_S_MIN), at.at(-1)] },
      y: { range: (_plot, _min, max) => [0, Math.max(4, max * 1.15)] },
    },
    axes: [
      { ...axis, size: 28, space: 80, grid: { show: false }, values: timeLabels },
      {
        ...axis,
        size: 60,
        grid: { stroke: color("border"), width: 1 },
        values: (_plot, ticks) => ticks.map(format),
      },
    ],
    bands: band ? [{ series: band, fill: `${color(series[band[0] - 1].color)}26` }] : [],
    series: [
      {},
      ...series.map(({ color: name, kind }) => ({
        stroke: color(name) + (kind === "bound" || kind === "points" ? "00" : ""),
        width: 2,
        dash: kind === "dashed" ? [5, 4] : undefined,
        fill: kind === "area" ? `${color(name)}1c` : undefined,
        points: { show: kind === "points", size: 10, fill: color(name) },
      })),
    ],
  };
}

/**
 * Plot `data`, given as [times, ...columns], with one {label, color, kind} in `series` per column.
 * `band` shades the area between an upper and a lower column. The values up to the time `partialUntil`
 * are marked as too low.
 */
export function Chart({ label, data, series, band, format = compact, formatTime, partialUntil }) {
  const partial = useRef();
  partial.current = partialUntil;
  const element = useRef();
  const plot = useRef();
  const [index, setIndex] = useState(null);
  const theme = useTheme();
  useLayoutEffect(() => {
    const target = element.current;
    const chart = new uPlot(plotOptions(target, { series, band, format, formatTime, partial }, setIndex), data, target);
    const resize = () => chart.setSize({ width: target.clientWidth, height: HEIGHT });
    const observer = new ResizeObserver(resize);
    observer.observe(target);
    plot.current = chart;
    return () => {
      observer.disconnect();
      chart.destroy();
    };
  }, [theme, format]);
  useLayoutEffect(() => plot.current.setData(data), [data]);
  const valueOf = (column) => data[column][index] ?? null;
  return html`
    <figure class="chart">
      <div ref=${element} role="img" aria-label=${label}></div>
      <figcaption class="legend">
        ${series.map((one, at) => one.label && html`
          <span>
            <i class=${one.kind} style=${{ background: `var(--${one.color})` }}></i>${one.label}
            ${valueOf(at + 1) !== null && html`
              <b>${(one.kind === "bound" ? band.toReversed() : [at + 1]).map(valueOf).map(format).join(" to ")}</b>`}
          </span>`)}
        ${partialUntil && html`<span class="partial"><i></i>May be too low: a node's history is missing</span>`}
        ${valueOf(0) !== null && html`<span>${(formatTime ?? clockAt)(valueOf(0))}</span>`}
      </figcaption>
    </figure>`;
}

export function Sparkline({ values }) {
  const recent = values.filter((value) => value !== null).slice(-30);
  const max = Math.max(1, ...recent);
  const step = 90 / Math.max(1, recent.length - 1);
  const points = recent.map((value, at) => `${at * step},${19 - (18 * value) / max}`).join(" ");
  return html`
    <svg class="sparkline" viewBox="0 0 90 20" aria-hidden="true"><polyline points=${points} /></svg>`;
}
