// The overview page: current problems, the service graph, and charts of all queues.
import { queueCharts } from "./chart.js";
import { h } from "./dom.js";
import { getRecords } from "./live.js";
import { serviceGraph } from "./graph.js";
import { getProblems, missingDataNote, problemList } from "./problems.js";
import { formatCount, formatRate, pluralize } from "./format.js";

const MAX_INITIAL_PROBLEMS = 6;

export function overviewPage(render) {
  let showAllProblems = false;
  const drawGraph = serviceGraph(render);
  const expandProblems = () => {
    showAllProblems = true;
    render();
  };
  const title = () => {
    const count = getProblems().length;
    return count ? pluralize(count, "problem") : "No problems detected";
  };
  return {
    title,
    draw: () => [
      h("h1", null, title()),
      h("p.subtitle", null, formatTotals()),
      missingDataNote(),
      problemList(getProblems().slice(0, showAllProblems ? undefined : MAX_INITIAL_PROBLEMS)),
      getProblems().length > MAX_INITIAL_PROBLEMS &&
        !showAllProblems &&
        h(
          "button.link",
          { type: "button", onclick: expandProblems },
          `Show ${getProblems().length - MAX_INITIAL_PROBLEMS} more`,
        ),
      h("h2", null, "Service graph"),
      getRecords("services").length
        ? drawGraph()
        : h(
            "p.empty",
            null,
            "No service has registered yet. Start one with a sidecar, or try ",
            h("code", null, "meshq dev examples/shop/mesh.yaml"),
            ".",
          ),
      getRecords("topics").length > 0 && drawCharts(),
    ],
  };
}

function drawCharts() {
  const topics = getRecords("topics")
    .filter(([, topic]) => topic.service)
    .map(([name]) => name);
  return [h("h2", null, "All queues"), queueCharts(topics)];
}

function formatTotals() {
  const versions = getRecords("services").flatMap(([, service]) => service.versions);
  const topics = getRecords("topics")
    .map(([, topic]) => topic)
    .filter((topic) => topic.service);
  const rates = getRecords("calls")
    .map(([, call]) => call.rate)
    .filter((rate) => rate !== null);
  const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
  const backlog = Object.entries({ waiting: "queued", limited: "limited", delayed: "delayed" })
    .map(([field, label]) => [sum(topics.map((topic) => topic[field] ?? 0)), label])
    .filter(([count]) => count > 0)
    .map(([count, label]) => `${formatCount(count)} ${label}`)
    .join(", ");
  const isUnknown = topics.some(({ waiting, limited }) => waiting === null || (limited === null && !backlog));
  return [
    pluralize(getRecords("services").length, "service"),
    pluralize(sum(versions.map(({ instances }) => instances)), "instance"),
    rates.length > 0 && `${formatRate(sum(rates))} calls per second`,
    isUnknown ? "backlog unknown" : backlog || "no backlog",
  ]
    .filter(Boolean)
    .join(" · ");
}
