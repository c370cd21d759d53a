// The first page: what is wrong now, and who calls whom.
import { chart, series } from "./chart.js";
import { h } from "./dom.js";
import { records } from "./live.js";
import { picture } from "./graph.js";
import { list, wrong } from "./problems.js";
import { count, many, rate } from "./format.js";

const FIRST = 6;

export function now(render) {
  let all = false;
  let everybody = false;
  const title = () => {
    const number = wrong().length;
    return number ? `${many(number, "thing")} ${number === 1 ? "is" : "are"} wrong` : "Nothing is wrong";
  };
  return {
    title,
    draw: () => [
      h("h1", null, title()),
      h("p.facts", null, facts()),
      list(wrong().slice(0, all ? undefined : FIRST)),
      wrong().length > FIRST &&
        !all &&
        h("button.link", { type: "button", onclick: () => ((all = true), render()) }, `Show ${wrong().length - FIRST} more`),
      h("h2", null, "Who calls whom"),
      records("services").length
        ? picture(everybody, () => ((everybody = true), render()))
        : h("p.empty", null, "No service has registered yet. Start one with a sidecar, or try ", h("code", null, "meshq dev examples/shop/mesh.yaml"), "."),
      records("topics").length > 0 && trends(),
    ],
  };
}

function trends() {
  const topics = records("topics").filter(([, topic]) => topic.service).map(([name]) => name);
  return [
    h("h2", null, "All queues together"),
    h(
      "div.charts",
      null,
      chart("Waiting", [["waiting", series("waiting", topics)]], count),
      chart("Messages a second", [["in", series("inRate", topics)], ["out", series("outRate", topics)]]),
    ),
  ];
}

function facts() {
  const versions = records("services").flatMap(([, service]) => service.versions);
  const waiting = records("topics").filter(([, topic]) => topic.service).map(([, topic]) => topic.waiting);
  const rates = records("calls").map(([, call]) => call.rate).filter((each) => each !== null);
  const sum = (numbers) => numbers.reduce((total, each) => total + each, 0);
  return [
    many(records("services").length, "service"),
    many(sum(versions.map(({ instances }) => instances)), "instance"),
    rates.length > 0 && `${rate(sum(rates))} calls a second`,
    waiting.includes(null) ? "what waits is not known" : sum(waiting) ? `${count(sum(waiting))} waiting` : "nothing waits",
  ].filter(Boolean).join(" · ");
}
