// Formats numbers, times and names for display. An unknown value is shown as unknown, never as 0.
import { h } from "./dom.js";

const INTEGER_FORMAT = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const COMPACT_FORMAT = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
export const TIME_FORMAT = new Intl.DateTimeFormat([], { timeStyle: "medium", hourCycle: "h23" });

export const unknownValue = () =>
  h(
    "span.unknown",
    { title: "unknown" },
    h("span", { "aria-hidden": "true" }, "-"),
    h("span.visually-hidden", null, "unknown"),
  );

export const notApplicable = () => h("span.muted", null, "-");

export const formatOrUnknown = (value, format) =>
  value === null || value === undefined ? unknownValue() : format(value);

export const formatEstimate = (value, format) => formatOrUnknown(value, () => `~${format(value)}`);

export const formatCount = (count) => (count < 100000 ? INTEGER_FORMAT.format(count) : COMPACT_FORMAT.format(count));

export function formatRate(rate) {
  if (rate === 0) return "0";
  if (rate < 0.1) return rate < 0.01 ? "<0.01" : rate.toFixed(2);
  return rate < 10 ? rate.toFixed(1) : formatCount(rate);
}

export function formatDuration(seconds) {
  if (seconds < 0.0995) return `${Math.max(1, Math.round(seconds * 1000))} ms`;
  if (seconds < 10) return `${Number(seconds.toFixed(1))} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

export function formatPercent(fraction) {
  if (fraction > 0 && fraction < 0.01) return "<1%";
  return fraction > 0.99 && fraction < 1 ? ">99%" : `${Math.round(fraction * 100)}%`;
}

// Rounds down, so that 100% means that no request failed. The small addend cancels floating-point error.
export const formatSuccessRate = (fraction) => `${(Math.floor(fraction * 1000 + 1e-9) / 10).toFixed(1)}%`;

export function formatLatency(seconds) {
  if (seconds < 0.00995) return seconds < 0.0001 ? "<0.1 ms" : `${(seconds * 1000).toFixed(1)} ms`;
  return seconds < 0.9995 ? `${Math.round(seconds * 1000)} ms` : formatDuration(seconds);
}

export const pluralize = (count, singular, plural = `${singular}s`) =>
  `${formatCount(count)} ${count === 1 ? singular : plural}`;

export const sumField = (rows, field) => rows.reduce((total, row) => total + row[field], 0);

export const isScaledToZero = (versions) =>
  versions.some(({ scaledToZero }) => scaledToZero) && sumField(versions, "instances") === 0;

export const formatReady = (versions, suffix) =>
  isScaledToZero(versions)
    ? "scaled to zero"
    : [`${sumField(versions, "ready")}/${sumField(versions, "instances")}`, suffix];

// Returns a <time> element for an RFC 3339 timestamp. The date is omitted if it is today's.
export function formatTimestamp(timestamp) {
  if (!timestamp) return unknownValue();
  const date = new Date(timestamp);
  const isToday = date.toDateString() === new Date().toDateString();
  const label = isToday
    ? TIME_FORMAT.format(date)
    : date.toLocaleString([], { dateStyle: "medium", timeStyle: "short", hourCycle: "h23" });
  return h("time", { datetime: timestamp, title: date.toLocaleString() }, label);
}

export const formatAge = (timestamp, nowMs) =>
  formatDuration(Math.max(1, Math.round((nowMs - Date.parse(timestamp)) / 1000)));

// "orders.v2" becomes "orders@2", "orders_shop.v2" "orders.shop@2", and "_shop.stock.low.v1" "shop/stock.low@1".
export const formatTopic = (topic) =>
  topic === "meshq.lost"
    ? "Unroutable messages"
    : topic
        .replace(/^_([a-z0-9-]+)\./, "$1/")
        .replace(/^([a-z0-9-]+)_(?=[a-z0-9-]+\.v\d+$)/, "$1.")
        .replace(/\.v(\d+)$/, "@$1");

// Returns "orders.shop", which is the service's name in the overview and in the control API's paths.
export const formatService = (name, namespace) => (namespace ? `${name}.${namespace}` : name);

// The path of a dead-lettered event is its topic.
export const formatPath = (path) => (path && !path.startsWith("/") ? formatTopic(path) : path);

// Converts the parts of `text` that are enclosed in backticks to <code> elements.
export const formatInlineCode = (text) =>
  text.split("`").map((part, index) => (index % 2 ? h("code", null, part) : part));
