// The queues page: a table of all topics with their queue statistics.
import { sparkline, timeSpanMs } from "./chart.js";
import { h } from "./dom.js";
import { getRecords, live } from "./live.js";
import { getHealth, healthIcon } from "./problems.js";
import { createTable } from "./table.js";
import { formatCount, formatDuration, formatOrUnknown, formatRate, formatTopic, notApplicable } from "./format.js";

export const numericColumn = (field, format) => ({
  numeric: true,
  sortKey: (row) => row[field],
  cell: (row) => formatOrUnknown(row[field], format),
});

export function queuesPage(render) {
  let filter = "";
  const drawTable = createTable(
    render,
    "Topics and their queues",
    [
      {
        name: "Topic",
        sortKey: (row) => row.name,
        cell: (row) => [
          healthIcon(getHealth(row.name)),
          h("a", { href: `#/topic/${encodeURIComponent(row.name)}` }, formatTopic(row.name)),
        ],
      },
      { name: "Waiting", ...numericColumn("waiting", formatCount) },
      { name: "Trend", cell: (row) => sparkline(row.name) },
      { name: "Oldest", ...numericColumn("oldestAgeSeconds", formatDuration), wideOnly: true, cell: formatOldestAge },
      { name: "In flight", ...numericColumn("inFlight", formatCount), wideOnly: true },
      { name: "In /s", ...numericColumn("inRate", formatRate), wideOnly: true },
      { name: "Out /s", ...numericColumn("outRate", formatRate), wideOnly: true },
      { name: "Consumers", ...numericColumn("consumers", formatCount), wideOnly: true },
      { name: "Dead letters", ...numericColumn("dead", formatCount) },
    ],
    "Topic",
  );
  return {
    title: () => "Queues",
    draw: () => {
      const topics = getRecords("topics")
        .map(([name, topic]) => ({ ...topic, name, id: `topic-${name}` }))
        .filter(shouldList);
      const matches = topics.filter(({ name }) => name.includes(filter));
      return [
        h("h1", null, "Queues"),
        h(
          "p.subtitle",
          null,
          h("label", { for: "filter" }, "Show "),
          h("input", {
            id: "filter",
            type: "search",
            placeholder: "all topics",
            value: filter,
            oninput: (event) => ((filter = event.target.value.trim().toLowerCase()), render()),
          }),
          ` ${matches.length} of ${topics.length}. The trends cover the last ${formatDuration(timeSpanMs() / 1000)}.`,
        ),
        topics.length
          ? drawTable(matches)
          : h(
              "p.empty",
              null,
              live.state.mesh.mesh.broker.publishing ? "There are no queues yet." : "The broker is unavailable.",
            ),
      ];
    },
  };
}

// Other kinds of queues, such as results queues, are listed only while they hold messages.
const ALWAYS_LISTED_KINDS = ["call", "work", "key", "event", "log"];
const shouldList = ({ queues, waiting, dead }) =>
  !queues.length || waiting || dead || queues.some(({ kind }) => ALWAYS_LISTED_KINDS.includes(kind));

export const formatOldestAge = (row) =>
  row.oldestAgeSeconds === null && row.waiting === 0
    ? notApplicable()
    : formatOrUnknown(row.oldestAgeSeconds, formatDuration);
