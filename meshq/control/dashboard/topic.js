// One topic: its queues over the last minutes, who takes from them, and its dead letters.
import { request } from "./api.js";
import { chart, series } from "./chart.js";
import { REASONS, actions } from "./dead_letters.js";
import { h } from "./dom.js";
import { live, records } from "./live.js";
import { list, wrong } from "./problems.js";
import { figure, oldest } from "./queues.js";
import { table } from "./table.js";
import { called, count, known, many, rate, sum, time } from "./format.js";

const KINDS = {
  call: "calls that wait for an answer",
  work: "durable calls",
  key: "calls in order, by key",
  event: "events of a subscription",
  results: "answers to durable calls",
  delay: "waits for another attempt",
  dead: "dead letters",
  lost: "messages that found no queue",
  log: "log of an event, for replay",
};
const KEPT = new Set(["delay", "dead", "lost", "log"]); // queues that are meant to have no consumer
const MOST = 1000; // dead letters that are listed
const AGAIN = 10000; // milliseconds between two reads: each takes the letters off their queue for a moment

export function topic(render, name) {
  const letters = deadLetters(render, name);
  const queues = table(render, "Queues of this topic", [
    { name: "Queue", cell: (row) => [KINDS[row.kind] ?? row.kind, h("span.id", null, row.queue)] },
    { name: "Waiting", ...figure("ready", count), key: null },
    { name: "Oldest", number: true, wide: true, cell: (row) => oldest({ ...row, waiting: row.ready }) },
    { name: "In flight", ...figure("inFlight", count), key: null, wide: true },
    { name: "In /s", ...figure("inRate", rate), key: null, wide: true },
    { name: "Out /s", ...figure("outRate", rate), key: null, wide: true },
    { name: "Consumers", number: true, cell: ({ kind, consumers }) => (KEPT.has(kind) ? h("span.quiet", null, "–") : known(consumers, count)) },
  ]);
  return {
    title: () => called(name),
    draw: () => {
      const record = live.state.topics[name];
      const head = [h("p.way", null, h("a", { href: "#/queues" }, "Queues")), h("h1", null, called(name))];
      if (!record) return [...head, h("p.empty", null, "There is no such topic now.")];
      letters.see(record.dead);
      return [
        ...head,
        h("p.facts", null, facts(name, record)),
        list(wrong((problem) => problem.topic === name)),
        record.queues.some(({ kind }) => kind !== "lost") &&
          h(
            "div.charts",
            null,
            chart("Waiting", [["waiting", series("waiting", [name])]], count),
            chart("Messages a second", [["in", series("inRate", [name])], ["out", series("outRate", [name])]]),
          ),
        record.queues.length ? queues(record.queues) : h("p.empty", null, "Nothing is known of its queues."),
        record.service && callers(name),
        letters.draw(record.dead),
      ];
    },
  };
}

function facts(name, { service, waiting, retrying, failures }) {
  const versions = (live.state.services[service]?.versions ?? []).filter(({ topic }) => topic === name);
  const there = `${sum(versions, "ready")} of ${many(sum(versions, "instances"), "instance")} ready`;
  const handled = service && ["Handled by ", h("a", { href: `#/service/${service}` }, service), `, ${there}. `];
  const last = failures.length > 0 && ` (the last one failed with ${failures.join(", ")})`;
  return [handled, waits(waiting), retrying > 0 && [`, ${count(retrying)} to be tried again`, last], "."];
}

function waits(number) {
  if (number === null) return "How many messages wait is not known";
  return number ? `${many(number, "message")} waiting` : "Nothing waits";
}

function callers(name) {
  const found = records("calls").map(([, call]) => call).filter(({ to }) => to === name);
  return h(
    "p.facts",
    null,
    found.length ? "Called by " : "Nobody has called it in the last hour.",
    found.map((call, place) => [place > 0 && ", ", h("a", { href: `#/service/${call.from}` }, call.from), call.rate === null ? "" : ` (${rate(call.rate)}/s)`]),
  );
}

// --- dead letters -----------------------------------------------------------------------------------------------------------

function deadLetters(render, name) {
  const topic = name === "meshq.lost" ? "lost" : name;
  const doing = actions(render);
  const chosen = new Set();
  let letters = null;
  let more = 0;
  let fault = "";
  let seen; // the number of dead letters when they were read
  let reading = false;
  let readAt = -Infinity;

  async function read() {
    reading = true;
    readAt = performance.now();
    try {
      const { body, headers } = await request("GET", `/v1/dead/${encodeURIComponent(topic)}?limit=${MOST}`);
      letters = body.reverse(); // the latest first
      more = Number(headers.get("Meshq-Remaining"));
      fault = "";
      for (const id of chosen) if (!letters.some((letter) => letter.id === id)) chosen.delete(id);
    } catch (error) {
      fault = error.message;
    }
    reading = false;
    render();
  }

  const act = async (what) => {
    const ids = chosen.size ? [...chosen] : letters.map(({ id }) => id);
    if (await doing[what](topic, ids)) await read();
  };
  const choose = (id) => () => {
    if (!chosen.delete(id)) chosen.add(id);
    render();
  };
  const rows = table(render, "Dead letters", [
    { name: "Message", cell: (letter) => h("a", { href: `#/message/${encodeURIComponent(letter.id)}` }, letter.path ?? letter.id) },
    { name: "Reason", key: ({ reason }) => reason, cell: ({ reason }) => REASONS[reason] ?? reason },
    { name: "Status", number: true, key: ({ status }) => status, cell: ({ status }) => status ?? h("span.quiet", null, "–") },
    { name: "Attempts", number: true, wide: true, key: ({ attempts }) => attempts, cell: ({ attempts }) => known(attempts, count) },
    { name: "Since", key: ({ at }) => at, cell: ({ at }) => time(at) },
    { name: "Instance", wide: true, key: ({ instance }) => instance, cell: ({ instance }) => instance ?? h("span.quiet", null, "–") },
    { name: "Choose", cell: (letter) => h("input", { type: "checkbox", checked: chosen.has(letter.id), onchange: choose(letter.id), "aria-label": `Choose ${letter.path ?? letter.id}` }) },
  ]);

  return {
    see(number) {
      if (reading || number === seen || number === null || performance.now() - readAt < AGAIN) return;
      seen = number;
      if (number || letters?.length) read();
    },
    draw: (number) => {
      if (number === null && !letters) return null;
      return h(
        "section",
        { "aria-labelledby": "dead" },
        h("h2", { id: "dead" }, "Dead letters"),
        doing.draw(),
        fault && h("p.fault", null, fault),
        letters?.length
          ? [
              h(
                "p.buttons",
                null,
                h("button", { type: "button", onclick: () => act("replay") }, chosen.size ? `Replay ${chosen.size} chosen` : `Replay all ${letters.length}`),
                h("button.apart", { type: "button", onclick: () => act("drop") }, chosen.size ? `Drop ${chosen.size} chosen` : `Drop all ${letters.length}`),
              ),
              rows(letters),
              more > 0 && h("p.quiet", null, `There are ${count(more)} more. They show when these are gone.`),
            ]
          : !fault && h("p.empty", null, number ? "They are being read." : "There are none."),
      );
    },
  };
}
