// Formats numbers, sizes and times for display.

export const NONE = "–";

const orNone = (format) => (value) => (value === null || value === undefined ? NONE : format(value));
const numberFormat = (options) => orNone(new Intl.NumberFormat("en-US", options).format);
const pad = (value, width = 2) => String(value).padStart(width, "0");

export const count = numberFormat({ maximumFractionDigits: 0 });
export const compact = numberFormat({ notation: "compact", maximumSignificantDigits: 3 });
export const percent = orNone((value) => `${+value.toFixed(1)}%`);
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);
/** Capitalize the first word, unless it is an identifier such as `drop_oldest`. */
export const sentence = (text) => /^\w*_/.test(text) ? text : text.charAt(0).toUpperCase() + text.slice(1);

export const bytes = orNone((size) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  const power = Math.floor(Math.log2(Math.max(1, Number(size))) / 10);
  const value = Number(size) / 1024 ** power;
  return `${+value.toFixed(power && value < 100 ? 1 : 0)} ${units[power]}`;
});

export const duration = orNone((seconds) => {
  const whole = Math.floor(Math.max(0, seconds));
  if (whole < 60) return `${whole}s`;
  if (whole < 3600) return `${Math.floor(whole / 60)}m ${whole % 60}s`;
  if (whole < 86_400) return `${Math.floor(whole / 3600)}h ${Math.floor(whole / 60) % 60}m`;
  return `${Math.floor(whole / 86_400)}d ${Math.floor(whole / 3600) % 24}h`;
});

export const ago = orNone((text) => {
  const seconds = (Date.now() - Date.parse(text)) / 1000;
  return seconds < 5 ? "just now" : `${duration(seconds)} ago`;
});

export const clock = (date) => date.toTimeString().slice(0, 8);

/** Format an RFC 3339 time in the browser's time zone. */
export const time = orNone((text) => {
  const date = new Date(text);
  const day = `${pad(date.getFullYear(), 4)}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
  return `${day} ${clock(date)}.${pad(date.getMilliseconds(), 3)}`;
});

/** Format the expiry of a credential in UTC, which is how the node reads a date without a zone. */
export const expiry = (text) => (text ? `${text.slice(0, 16).replace("T", " ")} UTC` : "Never");
