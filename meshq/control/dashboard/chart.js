// Line charts and sparklines of the recent history. An unknown value leaves a gap in the line.
import { live } from "./live.js";
import { h } from "./dom.js";
import { formatDuration, formatRate } from "./format.js";

const MIN_TIME_SPAN_MS = 60000;

export const timeSpanMs = () => Math.max(MIN_TIME_SPAN_MS, live.at - (live.times[0] ?? live.at));

function buildPathData(values, width, height, maxValue) {
  const startMs = live.at - timeSpanMs();
  let pathData = "";
  let previous = null;
  values.forEach((value, index) => {
    if (value !== null) {
      const x = ((live.times[index] - startMs) / timeSpanMs()) * width;
      const y = height - 1 - (value / maxValue) * (height - 2);
      pathData += `${previous === null ? "M" : "L"}${x.toFixed(1)} ${y.toFixed(1)}`;
    }
    previous = value;
  });
  return pathData;
}

// Hidden from screen readers, because the adjacent table cells have the numbers.
export function sparkline(topic, field = "waiting") {
  const values = live.history.get(topic)?.[field] ?? [];
  return h(
    "svg.sparkline",
    { viewBox: "0 0 120 24", width: 120, height: 24, "aria-hidden": "true" },
    h("path", { d: buildPathData(values, 120, 24, Math.max(1, ...values)) }),
  );
}

// Returns the sum of `field` over `topics` at each sample time, or null where no value is known.
export function sumSeries(field, topics) {
  const seriesByTopic = topics.map((topic) => live.history.get(topic)?.[field] ?? []);
  return live.times.map((_, index) => {
    const knownValues = seriesByTopic
      .map((values) => values[index])
      .filter((value) => value !== null && value !== undefined);
    return knownValues.length ? knownValues.reduce((sum, value) => sum + value, 0) : null;
  });
}

// `series` is [[label, values], ...], with one value for each sample time.
export function lineChart(title, series, format = formatRate) {
  const knownValues = series.flatMap(([, values]) => values).filter((value) => value !== null);
  const maxValue = Math.max(1, ...knownValues);
  const latest = series.map(
    ([label, values]) => `${label} ${values.length && values.at(-1) !== null ? format(values.at(-1)) : "unknown"}`,
  );
  return h(
    "figure.chart",
    null,
    h(
      "figcaption",
      null,
      h("span", null, title),
      h("span.muted", null, `max ${knownValues.length ? format(Math.max(...knownValues)) : "unknown"}`),
    ),
    h(
      "svg",
      {
        viewBox: "0 0 400 96",
        preserveAspectRatio: "none",
        role: "img",
        "aria-label": `${title}: ${latest.join(", ")}`,
      },
      h("path.baseline", { d: "M0 95.5H400" }),
      series.map(([, values], index) => h(`path.line${index}`, { d: buildPathData(values, 400, 96, maxValue) })),
    ),
    h(
      "p.axis",
      null,
      h("span", null, `${formatDuration(timeSpanMs() / 1000)} ago`),
      series.length > 1 &&
        h(
          "span",
          null,
          series.map(([label], index) => h(`span.legend${index}`, null, label)),
        ),
      h("span", null, "now"),
    ),
  );
}
