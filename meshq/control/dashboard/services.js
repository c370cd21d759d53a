// The list of services, and the page of one service with its versions, instances, route policy and scaling decisions.
import { getJson, request } from "./api.js";
import { lineChart } from "./chart.js";
import { openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { getRecords, live } from "./live.js";
import { policyEditor } from "./policy.js";
import { getHealth, getProblems, healthIcon, problemList } from "./problems.js";
import { createTable } from "./table.js";
import {
  formatAge,
  formatCount,
  formatDuration,
  formatOrUnknown,
  formatPercent,
  formatRate,
  formatTimestamp,
  formatTopic,
  notApplicable,
  sumField,
} from "./format.js";

export function servicesPage(render) {
  const drawTable = createTable(
    render,
    "Services",
    [
      {
        name: "Service",
        sortKey: ({ name }) => name,
        cell: ({ name }) => [healthIcon(getHealth(name)), h("a", { href: `#/service/${name}` }, name)],
      },
      { name: "Versions", cell: ({ versions }) => versions.map(({ version }) => version).join(", ") },
      {
        name: "Ready",
        numeric: true,
        sortKey: ({ versions }) => sumField(versions, "ready"),
        cell: ({ versions }) => `${sumField(versions, "ready")} of ${sumField(versions, "instances")}`,
      },
      {
        name: "Messages /s",
        numeric: true,
        wideOnly: true,
        sortKey: getTotalRate,
        cell: (row) => formatOrUnknown(getTotalRate(row), formatRate),
      },
    ],
    "Service",
  );
  return {
    title: () => "Services",
    draw: () => {
      const services = getRecords("services").map(([name, record]) => ({ ...record, name, id: `service-${name}` }));
      return [
        h("h1", null, "Services"),
        services.length ? drawTable(services) : h("p.empty", null, "No service has registered yet."),
      ];
    },
  };
}

function getTotalRate({ versions }) {
  const rates = versions.map((version) => version.rate).filter((rate) => rate !== null);
  return rates.length ? rates.reduce((total, rate) => total + rate, 0) : null;
}

export function servicePage(render, name) {
  const instances = instancesSection(render, name);
  const policy = policyEditor(render, name);
  const scaling = scalingSection(render, name);
  const drawVersions = createTable(render, "Versions", [
    { name: "Version", cell: ({ version }) => version },
    { name: "Ready", numeric: true, cell: ({ ready, instances }) => `${ready} of ${instances}` },
    {
      name: "Queue",
      cell: ({ topic }) => (topic ? h("a", { href: `#/topic/${topic}` }, formatTopic(topic)) : notApplicable()),
    },
    { name: "Messages /s", numeric: true, cell: (row) => formatOrUnknown(row.rate, formatRate) },
    {
      name: "Service time",
      numeric: true,
      wideOnly: true,
      cell: (row) => (row.rate === 0 ? notApplicable() : formatOrUnknown(row.seconds, formatDuration)),
    },
    {
      name: "Failed",
      numeric: true,
      cell: (row) =>
        row.rate
          ? formatOrUnknown(row.failedRate, (failedRate) => formatPercent(failedRate / row.rate))
          : notApplicable(),
    },
  ]);
  return {
    title: () => name,
    draw: () => {
      const record = live.state.services[name];
      const header = [h("p.breadcrumb", null, h("a", { href: "#/services" }, "Services")), h("h1", null, name)];
      if (!record) return [...header, h("p.empty", null, "This service is not registered.")];
      instances.refresh();
      scaling.refresh();
      return [
        ...header,
        h("p.subtitle", null, drawCallersAndCallees(name)),
        problemList(
          getProblems((problem) => problem.service === name || live.state.topics[problem.topic]?.service === name),
        ),
        drawVersions(record.versions.map((version) => ({ ...version, id: `version-${version.version}` }))),
        instances.draw(),
        policy.draw(record),
        scaling.draw(),
      ];
    },
  };
}

function drawCallersAndCallees(name) {
  const calls = getRecords("calls").map(([, call]) => call);
  const unique = (names) => [...new Set(names)].filter(Boolean).sort();
  const callers = unique(calls.filter((call) => live.state.topics[call.to]?.service === name).map(({ from }) => from));
  const callees = unique(calls.filter((call) => call.from === name).map(({ to }) => live.state.topics[to]?.service));
  const drawLinks = (services) =>
    services.map((service, index) => [index > 0 && ", ", h("a", { href: `#/service/${service}` }, service)]);
  return [
    callers.length ? ["Called by ", drawLinks(callers)] : "No recent callers",
    callees.length ? [". Calls ", drawLinks(callees)] : "",
    ".",
  ];
}

// --- Instances ---

const MIN_POLL_INTERVAL_MS = 2000;

// Returns {body, error, refresh} for the JSON at `path`. The page calls `refresh` on every draw; it is throttled unless
// `force` is true.
function createPoller(render, path) {
  const poller = { body: null, error: "" };
  let loadedAt = -Infinity;
  let isLoading = false;
  poller.refresh = async (force = false) => {
    if (isLoading || (!force && performance.now() - loadedAt < MIN_POLL_INTERVAL_MS)) return;
    isLoading = true;
    try {
      poller.body = await getJson(path);
      poller.error = "";
    } catch (error) {
      poller.error = error.message;
    }
    isLoading = false;
    loadedAt = performance.now();
    render();
  };
  return poller;
}

function instancesSection(render, name) {
  const poller = createPoller(render, `/v1/instances?service=${name}`);
  let status = "";
  const sendCommand = async (instance, command) => {
    const options =
      command === "pause"
        ? await promptForPauseOptions(instance)
        : command === "drain"
          ? await confirmDrain(instance)
          : {};
    if (options === null) return;
    try {
      await request("POST", `/v1/instances/${encodeURIComponent(instance.id)}/${command}?service=${name}`, options);
      status = `Sent the ${command} command to ${instance.id}.`;
    } catch (error) {
      status = error.message;
    }
    poller.refresh(true);
  };
  const commandButton = (instance, command, label) =>
    h(
      "button",
      { type: "button", onclick: () => sendCommand(instance, command), "aria-label": `${label} ${instance.id}` },
      label,
    );
  const drawTable = createTable(
    render,
    "Instances",
    [
      { name: "Instance", sortKey: ({ id }) => id, cell: ({ id }) => id },
      { name: "Version", sortKey: ({ version }) => version, wideOnly: true, cell: ({ version }) => version },
      { name: "State", sortKey: ({ state }) => state, cell: drawInstanceState },
      {
        name: "In flight",
        numeric: true,
        wideOnly: true,
        sortKey: ({ inFlight }) => inFlight,
        cell: ({ inFlight, capacity }) => (capacity ? `${inFlight} of ${capacity}` : formatCount(inFlight)),
      },
      {
        name: "Last seen",
        numeric: true,
        wideOnly: true,
        sortKey: ({ lastSeen }) => lastSeen,
        cell: ({ lastSeen }) => (lastSeen ? `${formatAge(lastSeen, live.at)} ago` : notApplicable()),
      },
      {
        name: "Actions",
        cell: (instance) => [
          instance.pause?.by === "operator"
            ? commandButton(instance, "resume", "Resume")
            : commandButton(instance, "pause", "Pause"),
          " ",
          instance.state !== "draining" && commandButton(instance, "drain", "Drain"),
        ],
      },
    ],
    "Instance",
  );
  return {
    refresh: poller.refresh,
    draw: () => [
      h("h2", null, "Instances"),
      h("p.result", { id: "command-status", role: "status" }, status),
      poller.error && h("p.error", null, poller.error),
      poller.body?.length ? drawTable(poller.body) : poller.body && h("p.empty", null, "No instances are registered."),
    ],
  };
}

const drawInstanceState = ({ state, pause, error }) => [
  state === "unhealthy" && healthIcon("bad"),
  state,
  pause &&
    h(
      "span.muted",
      null,
      ` ${pause.reason || `by ${pause.by}`}`,
      pause.until && [" until ", formatTimestamp(pause.until)],
    ),
  error && h("span.muted", null, error.since && ` for ${formatAge(error.since, live.at)}`, `: ${error.reason}`),
];

// Resolves to the body of the pause request, or to null if the user cancels.
async function promptForPauseOptions(instance) {
  const formData = await openDialog({
    title: `Pause ${instance.id}`,
    text: "The instance finishes its in-flight messages and accepts no new ones.",
    fields: [
      h("label", { for: "reason" }, "Reason (shown to other operators)"),
      h("input", { id: "reason", name: "reason", maxlength: "200", autocomplete: "off" }),
      h("label", { for: "for" }, "Duration"),
      h(
        "select",
        { id: "for", name: "for" },
        [
          ["", "until resumed"],
          ["5m", "5 minutes"],
          ["1h", "1 hour"],
        ].map(([value, label]) => h("option", { value }, label)),
      ),
    ],
    confirmLabel: "Pause",
  });
  return formData && Object.fromEntries([...formData].filter(([, value]) => value));
}

// Resolves to the (empty) body of the drain request, or to null if the user cancels.
async function confirmDrain(instance) {
  const text = "The instance finishes its in-flight messages and accepts no new ones until it is restarted.";
  return (await openDialog({ title: `Drain ${instance.id}`, text, confirmLabel: "Drain", isDestructive: true })) && {};
}

// --- Scaling ---

function scalingSection(render, name) {
  const poller = createPoller(render, `/v1/scale/${name}`);
  const drawDecisions = createTable(render, "Scaling", [
    { name: "Version", cell: ({ version }) => version },
    { name: "Replicas", numeric: true, cell: ({ replicas }) => formatOrUnknown(replicas, formatCount) },
    { name: "Desired", numeric: true, cell: ({ desired }) => formatOrUnknown(desired, formatCount) },
    { name: "Reason", cell: ({ reason }) => reason },
  ]);
  const drawHistory = createTable(render, "Scaling history", [
    { name: "Time", cell: ({ at }) => formatTimestamp(at) },
    { name: "Replicas", numeric: true, cell: ({ replicas }) => formatOrUnknown(replicas, formatCount) },
    { name: "Desired", numeric: true, cell: ({ desired }) => formatOrUnknown(desired, formatCount) },
    { name: "Waiting", numeric: true, cell: ({ ready }) => formatOrUnknown(ready, formatCount) },
    {
      name: "Arrivals /s",
      numeric: true,
      wideOnly: true,
      cell: ({ arrivalRate }) => formatOrUnknown(arrivalRate, formatRate),
    },
    {
      name: "Service time",
      numeric: true,
      wideOnly: true,
      cell: (row) => formatOrUnknown(row.serviceSeconds, formatDuration),
    },
    { name: "Reason", cell: ({ reason }) => reason },
  ]);
  const versionsWithHistory = () => (poller.body ?? []).filter(({ past }) => past.length > 1);
  return {
    refresh: poller.refresh,
    draw: () => [
      h("h2", null, "Scaling"),
      poller.error && h("p.empty", null, poller.error),
      poller.body?.length > 0 && drawDecisions(poller.body),
      versionsWithHistory().length > 0 &&
        h(
          "div.charts",
          null,
          versionsWithHistory().map(({ version, past }) =>
            lineChart(
              `Replicas of ${version}`,
              [
                ["current", toStepSeries(past, "replicas")],
                ["desired", toStepSeries(past, "desired")],
              ],
              formatCount,
            ),
          ),
        ),
      versionsWithHistory().map(({ version, past }) =>
        h(
          "details",
          { id: `decisions-${version}` },
          h("summary", null, `Scaling history of ${version}`),
          drawHistory([...past].reverse()),
        ),
      ),
    ],
  };
}

// Returns, for each sample time, the value of `field` in the latest decision up to that time.
const toStepSeries = (decisions, field) =>
  live.times.map((at) => decisions.findLast((decision) => Date.parse(decision.at) <= at)?.[field] ?? null);
