// The service graph: a card for each service, a row in it for each topic and subscription, and an edge from each caller
// to the topic that it calls. A row's gauge has one bar for each digit in its number of waiting messages.
//
// The cards are a list of links that also name the callers in text, so the edges are purely visual. On a narrow screen,
// the edges are hidden and the text is shown instead.
import { h } from "./dom.js";
import { CARD_WIDTH, computeLayout } from "./layout.js";
import { getRecords, live } from "./live.js";
import { getHealth, healthIcon } from "./problems.js";
import { formatCount, formatOrUnknown, formatRate } from "./format.js";

// In pixels.
const HEADER_HEIGHT = 34;
const ROW_HEIGHT = 26;
const BOTTOM_PADDING = 6;

const MAX_INITIAL_SERVICES = 40;

export function serviceGraph(showAll, onShowAll) {
  const topicsByService = Map.groupBy(getRecords("topics"), ([, topic]) => topic.service);
  const allCards = getRecords("services").map(([name, service]) =>
    buildCard(name, service, topicsByService.get(name) ?? []),
  );
  const cards = showAll || allCards.length <= MAX_INITIAL_SERVICES ? allCards : selectMostImportant(allCards);
  const names = new Set(cards.map(({ name }) => name));
  const calls = getRecords("calls")
    .map(([id, call]) => ({ id, ...call, service: live.state.topics[call.to]?.service }))
    .filter((call) => names.has(call.from) && names.has(call.service));
  const layout = layOutGraph(cards, calls);
  return h(
    "div",
    null,
    cards.length < allCards.length &&
      h(
        "p.muted",
        null,
        `Showing the ${cards.length} of ${allCards.length} services that have problems or the most calls. `,
        h("button.link", { type: "button", onclick: onShowAll }, "Show all"),
      ),
    h(
      "div.graph",
      { tabindex: "0", role: "group", "aria-label": "Services and their callers" },
      h(
        "svg",
        { width: layout.width, height: layout.height, "aria-hidden": "true" },
        calls.map((call, index) => drawEdge(call, layout.edgePoints[index], layout.labelPositions[index])),
      ),
      h(
        "ul.cards",
        { style: { width: `${layout.width}px`, height: `${layout.height}px` } },
        cards.map((card) => drawCard(card, layout.positions.get(card.name), calls)),
      ),
    ),
  );
}

// Services with problems come first, then those with the highest call rate.
function selectMostImportant(cards) {
  const callRates = new Map();
  for (const [, call] of getRecords("calls")) {
    for (const name of [call.from, live.state.topics[call.to]?.service]) {
      callRates.set(name, (callRates.get(name) ?? 0) + (call.rate ?? 0));
    }
  }
  const scores = new Map(
    cards.map(({ name }) => [
      name,
      (["bad", "warning"].includes(getHealth(name)) ? 1e9 : 0) + (callRates.get(name) ?? 0),
    ]),
  );
  return [...cards].sort((a, b) => scores.get(b.name) - scores.get(a.name)).slice(0, MAX_INITIAL_SERVICES);
}

// --- Cards ---

function buildCard(name, service, topics) {
  const rows = topics.flatMap(([topic, record]) => [
    ...(acceptsCalls(record)
      ? [
          {
            topic,
            waiting: countWaiting(record, false),
            versions: service.versions.filter((version) => version.topic === topic),
          },
        ]
      : []),
    ...buildSubscriptionRows(topic, record),
  ]);
  return { name, service, rows, height: HEADER_HEIGHT + ROW_HEIGHT * rows.length + (rows.length ? BOTTOM_PADDING : 0) };
}

// A client-only service has no queue for calls. If no queues are known (broker outage), assume that it has one.
const acceptsCalls = ({ queues }) => !queues.length || queues.some(({ kind }) => kind === "call" || kind === "work");
const isEventQueue = (queue) => queue.kind === "event";

// Returns the number of waiting events or calls, or null if it is unknown.
function countWaiting(record, countEvents) {
  const counts = record.queues
    .filter((queue) => isEventQueue(queue) === countEvents && ["call", "work", "key", "event"].includes(queue.kind))
    .map((queue) => queue.ready);
  return counts.length && !counts.includes(null) ? counts.reduce((sum, ready) => sum + ready, 0) : null;
}

function buildSubscriptionRows(topic, record) {
  const queuesBySubscription = new Map();
  for (const queue of record.queues.filter(isEventQueue)) {
    const name = queue.queue.match(/^meshq\.[^.]+(?:\.v\d+)?\.on\.([^.]+)/)[1];
    queuesBySubscription.set(name, [...(queuesBySubscription.get(name) ?? []), queue]);
  }
  return [...queuesBySubscription].map(([name, queues]) => ({
    topic,
    event: name,
    waiting: countWaiting({ queues }, true),
    rate: queues.reduce((sum, queue) => sum + (queue.inRate ?? 0), 0),
  }));
}

function drawCard({ name, service, rows, height }, position, calls) {
  const instances = service.versions.reduce((sum, version) => sum + version.instances, 0);
  const ready = service.versions.reduce((sum, version) => sum + version.ready, 0);
  return h(
    "li.card",
    {
      id: `card-${name}`,
      style: { left: `${position.x}px`, top: `${position.y}px`, width: `${CARD_WIDTH}px`, height: `${height}px` },
    },
    h(
      "a.service",
      { href: `#/service/${name}`, title: name },
      healthIcon(getHealth(name)),
      h("span.name", null, name),
      h("span.muted", null, `${ready}/${instances}`, h("span.visually-hidden", null, " instances ready")),
    ),
    rows.map((row) =>
      h(
        "a.row",
        { href: `#/topic/${row.topic}`, title: row.event ?? row.topic },
        drawBacklogGauge(row),
        drawRowLabel(row),
        drawCallers(row, calls),
      ),
    ),
  );
}

function drawBacklogGauge({ waiting }) {
  const digits = waiting ? Math.min(5, String(waiting).length) : 0;
  return h(
    "span",
    { class: `gauge${waiting === null ? " no-data" : ""}`, "aria-hidden": "true" },
    [5, 4, 3, 2, 1].map((level) => h("i", { class: level <= digits ? "filled" : null })),
  );
}

function drawRowLabel(row) {
  const backlog =
    row.waiting === 0
      ? h("span.visually-hidden", null, "no messages waiting")
      : [formatOrUnknown(row.waiting, formatCount), h("span.visually-hidden", null, " waiting")];
  if (row.event) return [h("span.name", null, `event ${row.event}`), h("span.backlog", null, backlog)];
  const versions = row.versions.map(({ version }) => version).join(", ");
  return [
    h("span.name", null, `v${row.topic.split(".v").at(-1)} `, h("span.muted", null, versions)),
    h("span.backlog", null, backlog),
  ];
}

function drawCallers(row, calls) {
  const incoming = row.event ? [] : calls.filter((call) => call.to === row.topic);
  const labels = incoming.map((call) => `${call.from}${call.rate === null ? "" : ` ${formatRate(call.rate)}/s`}`);
  return labels.length > 0 && h("span.callers", null, `from ${labels.join(", ")}`);
}

// --- Edges ---

let layoutCache = { key: "", layout: null };

// Returns the positions of the cards, edges and labels. The layout is cached until the set of cards or calls changes.
function layOutGraph(cards, calls) {
  const key = JSON.stringify([cards.map(({ name, height }) => [name, height]), calls.map(({ id }) => id)]);
  if (layoutCache.key !== key)
    layoutCache = {
      key,
      layout: computeLayout(
        cards,
        calls.map((call) => [call.from, call.service]),
      ),
    };
  const { positions, waypoints, width, height } = layoutCache.layout;
  const cardsByName = new Map(cards.map((card) => [card.name, card]));
  const edgePoints = calls.map((call, index) => {
    const from = positions.get(call.from);
    const to = positions.get(call.service);
    const rowIndex = cardsByName.get(call.service).rows.findIndex(({ topic, event }) => topic === call.to && !event);
    const isForward = from.x < to.x;
    const start = { x: from.x + (isForward ? CARD_WIDTH : 0), y: from.y + HEADER_HEIGHT / 2 };
    const end = { x: to.x + (isForward ? 0 : CARD_WIDTH), y: to.y + HEADER_HEIGHT + ROW_HEIGHT * (rowIndex + 0.5) };
    const crossings = waypoints[index].flatMap(({ x, y }) => {
      const left = { x, y };
      const right = { x: x + CARD_WIDTH, y };
      return isForward ? [left, right] : [right, left];
    });
    return [start, ...crossings, end];
  });
  return { positions, width, height, edgePoints, labelPositions: placeLabels(edgePoints) };
}

// Places each label in the middle of its edge's last segment, and moves it down if it would overlap another label.
function placeLabels(edgePoints) {
  const labels = edgePoints.map((points) => {
    const [a, b] = points.slice(-2);
    return { x: (a.x + b.x) / 2, y: (a.y + b.y) / 2 - 4 };
  });
  const lastYByX = new Map();
  for (const label of [...labels].sort((a, b) => a.y - b.y)) {
    label.y = Math.max(label.y, (lastYByX.get(label.x) ?? -Infinity) + 13);
    lastYByX.set(label.x, label.y);
  }
  return labels;
}

function drawEdge(call, points, labelPosition) {
  let pathData = `M${points[0].x} ${points[0].y}`;
  for (let index = 1; index < points.length; index++) {
    const [a, b] = [points[index - 1], points[index]];
    const middleX = (a.x + b.x) / 2;
    pathData += index % 2 ? `C${middleX} ${a.y} ${middleX} ${b.y} ${b.x} ${b.y}` : `L${b.x} ${b.y}`;
  }
  const [a, b] = points.slice(-2);
  const arrowDirection = b.x > a.x ? -1 : 1;
  const hasTimeouts = call.rate && call.timeoutRate / call.rate >= 0.01;
  const stateClass = hasTimeouts ? "timing-out" : call.rate ? "" : "idle";
  return h(
    "g",
    { id: `edge-${call.id}`, class: `call ${stateClass}` },
    h("path", {
      d: pathData,
      style: { "stroke-width": (1 + Math.min(3, Math.log10(1 + (call.rate ?? 0)))).toFixed(1) },
    }),
    h("path.arrowhead", { d: `M${b.x} ${b.y}l${6 * arrowDirection} -3.5v7z` }),
    call.rate > 0 && h("text", { ...labelPosition, "text-anchor": "middle" }, `${formatRate(call.rate)}/s`),
  );
}
