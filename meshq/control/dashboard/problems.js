// The list of current problems, and the health of services and topics that follows from them.
import { h } from "./dom.js";
import { getRecords, live } from "./live.js";
import { formatAge, formatInlineCode } from "./format.js";

const HEALTH_LABELS = { bad: "critical:", warning: "warning:", unknown: "unknown:", good: "healthy:" };

// Computed once per update. `worstSeverity` maps each service or topic to the severity of its worst problem.
let cachedIndex = { at: null, sorted: [], worstSeverity: new Map() };

function getProblemIndex() {
  if (cachedIndex.at === live.at && cachedIndex.namespace === live.namespace) return cachedIndex;
  const sorted = getRecords("problems").sort(
    ([, a], [, b]) => a.severity.localeCompare(b.severity) || a.since.localeCompare(b.since),
  );
  const worstSeverity = new Map();
  for (const [, { service, topic, severity }] of sorted) {
    for (const name of [topic, service ?? live.state.topics[topic]?.service]) {
      if (name && !worstSeverity.has(name)) worstSeverity.set(name, severity);
    }
  }
  cachedIndex = { at: live.at, namespace: live.namespace, sorted, worstSeverity };
  return cachedIndex;
}

// Returns [name, problem] pairs: critical problems first, and the oldest first within each severity.
export const getProblems = (predicate = () => true) =>
  getProblemIndex().sorted.filter(([, problem]) => predicate(problem));

// Returns the worst severity among the problems of a service (including its topics) or of one topic. Without any
// problem, the health is "good", or "unknown" while the broker or the registry is unavailable.
export const getHealth = (name) =>
  getProblemIndex().worstSeverity.get(name) ?? (hasServerOutage() ? "unknown" : "good");

// Like `getHealth`, but for one version. A problem of a version is named "kind:service@version".
export function getVersionHealth({ service, version, topic }) {
  const worst = getProblemIndex().sorted.find(([name, problem]) => {
    if (problem.topic ? problem.topic !== topic : problem.service !== service) return false;
    const [, kind, selector] = name.match(/^([^:]+):.*@(.+)$/) ?? [];
    const isCovered = kind === "paused" && [".", "+"].some((separator) => version?.startsWith(selector + separator));
    return !selector || selector === version || isCovered;
  });
  return worst?.[1].severity ?? (hasServerOutage() ? "unknown" : "good");
}

const hasServerOutage = () => ["broker", "registry"].some((name) => name in live.state.problems);

export const healthIcon = (health) =>
  h("span", { class: `health-icon ${health}`, role: "img", "aria-label": HEALTH_LABELS[health] });

// Names the checks that lacked their data, so that an empty problem list is not mistaken for a healthy mesh.
export function missingDataNote() {
  const missingData = live.state.mesh.mesh.missingData ?? [];
  return missingData.length > 0 && h("p.muted", null, `Cannot check ${missingData.join(" or ")}.`);
}

export const problemList = (problems) => problems.length > 0 && h("ul.problems", null, problems.map(drawProblem));

function drawProblem([name, { severity, summary, detail, remedy, service, topic, since }]) {
  const href = service ? `#/service/${service}` : topic && `#/topic/${encodeURIComponent(topic)}`;
  return h(
    "li",
    { id: `problem-${name}`, class: severity },
    healthIcon(severity),
    h(
      "div",
      null,
      h("p.summary", null, href && location.hash !== href ? h("a", { href }, summary) : summary),
      (detail || remedy) && h("p", null, detail && [formatInlineCode(detail), " "], formatInlineCode(remedy)),
    ),
    h("span.muted", { title: new Date(since).toLocaleString() }, formatAge(since, live.at)),
  );
}
