// What is wrong now, in words, with what to do.
import { h } from "./dom.js";
import { live, records } from "./live.js";
import { prose, since } from "./format.js";

let sorted = { at: null, all: [], worst: new Map() }; // of the last look; `worst`: service or topic -> severity

function problems() {
  if (sorted.at === live.at) return sorted;
  const all = records("problems").sort(([, a], [, b]) => a.severity.localeCompare(b.severity) || a.since.localeCompare(b.since));
  const worst = new Map();
  for (const [, { service, topic, severity }] of all) {
    for (const name of [topic, service ?? live.state.topics[topic]?.service]) if (name && !worst.has(name)) worst.set(name, severity);
  }
  return (sorted = { at: live.at, all, worst });
}

// Bad problems first, then the oldest.
export const wrong = (test = () => true) => problems().all.filter(([, problem]) => test(problem));

// The worst severity of a service and its queues, or of one topic.
export const health = (name) => problems().worst.get(name) ?? (blind() ? "unknown" : "good");

// While the broker or the registry is away, the state of the rest is unknown.
const blind = () => ["broker", "registry"].some((name) => name in live.state.problems);

const WORDS = { bad: "bad:", warning: "warning:", unknown: "not known:", good: "well:" };

export const mark = (severity) =>
  h("span", { class: `mark ${severity}`, role: "img", "aria-label": WORDS[severity] });

export const list = (problems) => problems.length > 0 && h("ul.problems", null, problems.map(item));

function item([name, { severity, summary: what, detail, remedy: todo, service, topic, since: begun }]) {
  const where = service ? `#/service/${service}` : topic && `#/topic/${encodeURIComponent(topic)}`;
  return h(
    "li",
    { id: `problem-${name}`, class: severity },
    mark(severity),
    h(
      "div",
      null,
      h("p.what", null, where && location.hash !== where ? h("a", { href: where }, what) : what),
      h("p", null, detail && [prose(detail), " "], prose(todo)),
    ),
    h("span.quiet", { title: new Date(begun).toLocaleString() }, since(begun, live.at)),
  );
}
