// The mesh as a picture: a card for each service, a row in it for each of its queues, and a line from each caller to
// the queue that it sends to. A row has one stroke for each digit in its number of waiting messages.
//
// The cards are a list of links, which also say in words who sends; the lines are for the eye only. On a narrow screen the lines go, and
// the words show.
import { h } from "./dom.js";
import { CARD, arrange } from "./layout.js";
import { live, records } from "./live.js";
import { health, mark } from "./problems.js";
import { count, known, rate } from "./format.js";

const HEAD = 34;
const ROW = 26;
const FOOT = 6;
const MOST = 40; // services that are shown at once

export function picture(all, onAll) {
  const topics = Map.groupBy(records("topics"), ([, topic]) => topic.service);
  const everybody = records("services").map(([name, service]) => card(name, service, topics.get(name) ?? []));
  const chosen = all || everybody.length <= MOST ? everybody : mostImportant(everybody);
  const names = new Set(chosen.map(({ name }) => name));
  const lines = records("calls")
    .map(([id, call]) => ({ id, ...call, service: live.state.topics[call.to]?.service }))
    .filter((call) => names.has(call.from) && names.has(call.service));
  const drawn = placed(chosen, lines);
  return h(
    "div",
    null,
    chosen.length < everybody.length &&
      h(
        "p.quiet",
        null,
        `The ${chosen.length} services with problems or the most calls, of ${everybody.length}. `,
        h("button.link", { type: "button", onclick: onAll }, "Show all"),
      ),
    h(
      "div.picture",
      { tabindex: "0", role: "group", "aria-label": "Services and who calls them" },
      h("svg", { width: drawn.width, height: drawn.height, "aria-hidden": "true" }, lines.map((call, place) => line(call, drawn.ways[place], drawn.labels[place]))),
      h(
        "ul.cards",
        { style: { width: `${drawn.width}px`, height: `${drawn.height}px` } },
        chosen.map((each) => shown(each, drawn.places.get(each.name), lines)),
      ),
    ),
  );
}

function mostImportant(cards) {
  const busy = new Map();
  for (const [, call] of records("calls")) {
    for (const name of [call.from, live.state.topics[call.to]?.service]) busy.set(name, (busy.get(name) ?? 0) + (call.rate ?? 0));
  }
  const weight = new Map(cards.map(({ name }) => [name, (["bad", "warning"].includes(health(name)) ? 1e9 : 0) + (busy.get(name) ?? 0)]));
  return [...cards].sort((a, b) => weight.get(b.name) - weight.get(a.name)).slice(0, MOST);
}

// --- what a card says -------------------------------------------------------------------------------------------------------

function card(name, service, topics) {
  const rows = topics.flatMap(([topic, record]) => [
      ...(takesCalls(record) ? [{ topic, waiting: waiting(record, false), versions: service.versions.filter((version) => version.topic === topic) }] : []),
      ...subscriptions(topic, record),
    ]);
  return { name, service, rows, height: HEAD + ROW * rows.length + (rows.length ? FOOT : 0) };
}

// A service that only calls out has no queue for calls; while the broker is away one cannot tell.
const takesCalls = ({ queues }) => !queues.length || queues.some(({ kind }) => kind === "call" || kind === "work");
const isEvent = (queue) => queue.kind === "event";

function waiting(record, ofEvents) {
  const figures = record.queues.filter((queue) => isEvent(queue) === ofEvents && ["call", "work", "key", "event"].includes(queue.kind)).map((queue) => queue.ready);
  return figures.length && !figures.includes(null) ? figures.reduce((sum, ready) => sum + ready, 0) : null;
}

function subscriptions(topic, record) {
  const names = new Map();
  for (const queue of record.queues.filter(isEvent)) {
    const name = queue.queue.match(/^meshq\.[^.]+(?:\.v\d+)?\.on\.([^.]+)/)[1];
    names.set(name, [...(names.get(name) ?? []), queue]);
  }
  return [...names].map(([name, queues]) => ({ topic, event: name, waiting: waiting({ queues }, true), rate: queues.reduce((sum, queue) => sum + (queue.inRate ?? 0), 0) }));
}

function shown({ name, service, rows, height }, place, lines) {
  const instances = service.versions.reduce((sum, version) => sum + version.instances, 0);
  const ready = service.versions.reduce((sum, version) => sum + version.ready, 0);
  return h(
    "li.card",
    { id: `card-${name}`, style: { left: `${place.x}px`, top: `${place.y}px`, width: `${CARD}px`, height: `${height}px` } },
    h(
      "a.service",
      { href: `#/service/${name}`, title: name },
      mark(health(name)),
      h("span.name", null, name),
      h("span.quiet", null, `${ready}/${instances}`, h("span.unseen", null, " instances ready")),
    ),
    rows.map((row) => h("a.row", { href: `#/topic/${row.topic}`, title: row.event ?? row.topic }, strokes(row), words(row), senders(row, lines))),
  );
}

function strokes({ waiting }) {
  const digits = waiting ? Math.min(5, String(waiting).length) : 0;
  return h(
    "span",
    { class: `strokes${waiting === null ? " blind" : ""}`, "aria-hidden": "true" },
    [5, 4, 3, 2, 1].map((place) => h("i", { class: place <= digits ? "full" : null })),
  );
}

function words(row) {
  const said = row.waiting === 0 ? h("span.unseen", null, "nothing waits") : [known(row.waiting, count), h("span.unseen", null, " waiting")];
  if (row.event) return [h("span.name", null, `event ${row.event}`), h("span.waits", null, said)];
  const versions = row.versions.map(({ version }) => version).join(", ");
  return [h("span.name", null, `v${row.topic.split(".v").at(-1)} `, h("span.quiet", null, versions)), h("span.waits", null, said)];
}

function senders(row, lines) {
  const from = row.event ? [] : lines.filter((call) => call.to === row.topic);
  const said = from.map((call) => `${call.from}${call.rate === null ? "" : ` ${rate(call.rate)}/s`}`);
  return said.length > 0 && h("span.senders", null, `from ${said.join(", ")}`);
}

// --- lines ------------------------------------------------------------------------------------------------------------------

let last = { key: "", layout: null };

// The layout is reused while the cards and lines stay the same.
function placed(cards, lines) {
  const key = JSON.stringify([cards.map(({ name, height }) => [name, height]), lines.map(({ id }) => id)]);
  if (last.key !== key) last = { key, layout: arrange(cards, lines.map((call) => [call.from, call.service])) };
  const { places, ways: lanes, width, height } = last.layout;
  const byName = new Map(cards.map((each) => [each.name, each]));
  const ways = lines.map((call, number) => {
    const from = places.get(call.from);
    const to = places.get(call.service);
    const row = byName.get(call.service).rows.findIndex(({ topic, event }) => topic === call.to && !event);
    const ahead = from.x < to.x;
    const begin = { x: from.x + (ahead ? CARD : 0), y: from.y + HEAD / 2 };
    const end = { x: to.x + (ahead ? 0 : CARD), y: to.y + HEAD + ROW * (row + 0.5) };
    const between = lanes[number].flatMap(({ x, y }) => (ahead ? [{ x, y }, { x: x + CARD, y }] : [{ x: x + CARD, y }, { x, y }]));
    return [begin, ...between, end];
  });
  return { places, width, height, ways, labels: labels(ways) };
}

// Each label sits in the middle of its line's last segment, and none overlap.
function labels(ways) {
  const found = ways.map((points) => {
    const [a, b] = points.slice(-2);
    return { x: (a.x + b.x) / 2, y: (a.y + b.y) / 2 - 4 };
  });
  const lowest = new Map();
  for (const label of [...found].sort((a, b) => a.y - b.y)) {
    label.y = Math.max(label.y, (lowest.get(label.x) ?? -Infinity) + 13);
    lowest.set(label.x, label.y);
  }
  return found;
}

function line(call, points, label) {
  let drawn = `M${points[0].x} ${points[0].y}`;
  for (let place = 1; place < points.length; place++) {
    const [a, b] = [points[place - 1], points[place]];
    const middle = (a.x + b.x) / 2;
    drawn += place % 2 ? `C${middle} ${a.y} ${middle} ${b.y} ${b.x} ${b.y}` : `L${b.x} ${b.y}`;
  }
  const [a, b] = points.slice(-2);
  const side = b.x > a.x ? -1 : 1;
  const late = call.rate && call.timeoutRate / call.rate >= 0.01;
  const kind = late ? "late" : call.rate ? "" : "idle";
  return h(
    "g",
    { id: `line-${call.id}`, class: `call ${kind}` },
    h("path", { d: drawn, style: { "stroke-width": (1 + Math.min(3, Math.log10(1 + (call.rate ?? 0)))).toFixed(1) } }),
    h("path.tip", { d: `M${b.x} ${b.y}l${6 * side} -3.5v7z` }),
    call.rate > 0 && h("text", { ...label, "text-anchor": "middle" }, `${rate(call.rate)}/s`),
  );
}
