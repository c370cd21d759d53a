// Every topic with what waits in its queues.
import { sparkline, span } from "./chart.js";
import { h } from "./dom.js";
import { live, records } from "./live.js";
import { health, mark } from "./problems.js";
import { table } from "./table.js";
import { called, count, known, rate, seconds } from "./format.js";

export const figure = (name, words) => ({ number: true, key: (row) => row[name], cell: (row) => known(row[name], words) });

export function queues(render) {
  let filter = "";
  const rows = table(
    render,
    "Topics and their queues",
    [
      { name: "Topic", key: (row) => row.name, cell: (row) => [mark(health(row.name)), h("a", { href: `#/topic/${encodeURIComponent(row.name)}` }, called(row.name))] },
      { name: "Waiting", ...figure("waiting", count) },
      { name: "Lately", cell: (row) => sparkline(row.name) },
      { name: "Oldest", ...figure("oldestAgeSeconds", seconds), wide: true, cell: oldest },
      { name: "In flight", ...figure("inFlight", count), wide: true },
      { name: "In /s", ...figure("inRate", rate), wide: true },
      { name: "Out /s", ...figure("outRate", rate), wide: true },
      { name: "Consumers", ...figure("consumers", count), wide: true },
      { name: "Dead", ...figure("dead", count) },
    ],
    "Topic",
  );
  return {
    title: () => "Queues",
    draw: () => {
      const all = records("topics").map(([name, topic]) => ({ ...topic, name, id: `topic-${name}` })).filter(matters);
      const shown = all.filter(({ name }) => name.includes(filter));
      return [
        h("h1", null, "Queues"),
        h(
          "p.facts",
          null,
          h("label", { for: "filter" }, "Show "),
          h("input", { id: "filter", type: "search", placeholder: "all topics", value: filter, oninput: (event) => ((filter = event.target.value.trim().toLowerCase()), render()) }),
          ` ${shown.length} of ${all.length}. The lines show the last ${seconds(span() / 1000)}.`,
        ),
        all.length ? rows(shown) : h("p.empty", null, live.state.mesh.mesh.broker.publishing ? "There is no queue yet." : "The broker does not answer."),
      ];
    },
  };
}

// Other queues, such as those for answers, matter only while they hold messages.
const ALWAYS = ["call", "work", "key", "event", "log"];
const matters = ({ queues, waiting, dead }) => !queues.length || waiting || dead || queues.some(({ kind }) => ALWAYS.includes(kind));

export const oldest = (row) => (row.oldestAgeSeconds === null && row.waiting === 0 ? h("span.quiet", null, "–") : known(row.oldestAgeSeconds, seconds));
