// Lines over the last minutes. Where a value is not known there is a gap.
import { live } from "./live.js";
import { h } from "./dom.js";
import { rate, seconds } from "./format.js";

const LEAST = 60000; // the shortest span of a chart, in milliseconds

export const span = () => Math.max(LEAST, live.at - (live.times[0] ?? live.at));

function path(values, width, height, most) {
  const begin = live.at - span();
  let drawn = "";
  let last = null;
  values.forEach((value, place) => {
    if (value !== null) {
      const x = ((live.times[place] - begin) / span()) * width;
      const y = height - 1 - (value / most) * (height - 2);
      drawn += `${last === null ? "M" : "L"}${x.toFixed(1)} ${y.toFixed(1)}`;
    }
    last = value;
  });
  return drawn;
}

// No label: the figures beside it say the same.
export function sparkline(topic, name = "waiting") {
  const values = live.history.get(topic)?.[name] ?? [];
  return h(
    "svg.spark",
    { viewBox: "0 0 120 24", width: 120, height: 24, "aria-hidden": "true" },
    h("path", { d: path(values, 120, 24, Math.max(1, ...values)) }),
  );
}

// The values of one topic, or of all together: one for each sample.
export function series(name, topics) {
  const all = topics.map((topic) => live.history.get(topic)?.[name] ?? []);
  return live.times.map((_, place) => {
    const there = all.map((values) => values[place]).filter((value) => value !== null && value !== undefined);
    return there.length ? there.reduce((sum, value) => sum + value, 0) : null;
  });
}

// `series`: [[label, values], ...]
export function chart(title, series, words = rate) {
  const all = series.flatMap(([, values]) => values).filter((value) => value !== null);
  const most = Math.max(1, ...all);
  const now = series.map(([said, values]) => `${said} ${values.length && values.at(-1) !== null ? words(values.at(-1)) : "not known"}`);
  return h(
    "figure.chart",
    null,
    h("figcaption", null, h("span", null, title), h("span.quiet", null, `most ${all.length ? words(Math.max(...all)) : "not known"}`)),
    h(
      "svg",
      { viewBox: "0 0 400 96", preserveAspectRatio: "none", role: "img", "aria-label": `${title}: ${now.join(", ")}` },
      h("path.floor", { d: "M0 95.5H400" }),
      series.map(([, values], place) => h(`path.line${place}`, { d: path(values, 400, 96, most) })),
    ),
    h(
      "p.axis",
      null,
      h("span", null, `${seconds(span() / 1000)} ago`),
      series.length > 1 && h("span", null, series.map(([said], place) => h(`span.key${place}`, null, said))),
      h("span", null, "now"),
    ),
  );
}
