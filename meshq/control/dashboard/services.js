// All services, and one of them: its versions, instances, route policy and scaling.
import { get, request } from "./api.js";
import { chart } from "./chart.js";
import { ask } from "./dialog.js";
import { h } from "./dom.js";
import { live, records } from "./live.js";
import { editor } from "./policy.js";
import { health, list, mark, wrong } from "./problems.js";
import { table } from "./table.js";
import { called, count, known, many, rate, seconds, share, since, sum, time } from "./format.js";

const none = () => h("span.quiet", null, "–");

export function services(render) {
  const rows = table(
    render,
    "Services",
    [
      { name: "Service", key: ({ name }) => name, cell: ({ name }) => [mark(health(name)), h("a", { href: `#/service/${name}` }, name)] },
      { name: "Versions", cell: ({ versions }) => versions.map(({ version }) => version).join(", ") },
      { name: "Ready", number: true, key: ({ versions }) => sum(versions, "ready"), cell: ({ versions }) => `${sum(versions, "ready")} of ${sum(versions, "instances")}` },
      { name: "Messages /s", number: true, wide: true, key: handled, cell: (row) => known(handled(row), rate) },
    ],
    "Service",
  );
  return {
    title: () => "Services",
    draw: () => {
      const all = records("services").map(([name, record]) => ({ ...record, name, id: `service-${name}` }));
      return [h("h1", null, "Services"), all.length ? rows(all) : h("p.empty", null, "No service has registered yet.")];
    },
  };
}

function handled({ versions }) {
  const rates = versions.map((version) => version.rate).filter((each) => each !== null);
  return rates.length ? rates.reduce((total, each) => total + each, 0) : null;
}

export function service(render, name) {
  const instances = members(render, name);
  const policy = editor(render, name);
  const scaling = decisions(render, name);
  const versions = table(render, "Versions", [
    { name: "Version", cell: ({ version }) => version },
    { name: "Ready", number: true, cell: ({ ready, instances }) => `${ready} of ${instances}` },
    { name: "Queue", cell: ({ topic }) => (topic ? h("a", { href: `#/topic/${topic}` }, called(topic)) : none()) },
    { name: "Messages /s", number: true, cell: (row) => known(row.rate, rate) },
    { name: "Each takes", number: true, wide: true, cell: (row) => (row.rate === 0 ? none() : known(row.seconds, seconds)) },
    { name: "Failed", number: true, cell: (row) => (row.rate ? known(row.failedRate, (failed) => share(failed / row.rate)) : none()) },
  ]);
  return {
    title: () => name,
    draw: () => {
      const record = live.state.services[name];
      const head = [h("p.way", null, h("a", { href: "#/services" }, "Services")), h("h1", null, name)];
      if (!record) return [...head, h("p.empty", null, "No such service is registered now.")];
      instances.see();
      scaling.see();
      return [
        ...head,
        h("p.facts", null, traffic(name)),
        list(wrong((problem) => problem.service === name || live.state.topics[problem.topic]?.service === name)),
        versions(record.versions.map((version) => ({ ...version, id: `version-${version.version}` }))),
        instances.draw(),
        policy.draw(record),
        scaling.draw(),
      ];
    },
  };
}

function traffic(name) {
  const calls = records("calls").map(([, call]) => call);
  const unique = (names) => [...new Set(names)].filter(Boolean).sort();
  const callers = unique(calls.filter((call) => live.state.topics[call.to]?.service === name).map(({ from }) => from));
  const others = unique(calls.filter((call) => call.from === name).map(({ to }) => live.state.topics[to]?.service));
  const links = (names) => names.map((each, place) => [place > 0 && ", ", h("a", { href: `#/service/${each}` }, each)]);
  return [callers.length ? ["Called by ", links(callers)] : "Called by nobody", others.length ? [". Calls ", links(others)] : "", "."];
}

// --- instances --------------------------------------------------------------------------------------------------------------

const EVERY = 2000; // milliseconds between two questions while the page is open

// The JSON at `path`, polled while the page is open.
function asked(render, path) {
  const found = { body: null, fault: "" };
  let at = -Infinity;
  let asking = false;
  found.see = async (now = false) => {
    if (asking || (!now && performance.now() - at < EVERY)) return;
    asking = true;
    try {
      found.body = await get(path);
      found.fault = "";
    } catch (error) {
      found.fault = error.message;
    }
    asking = false;
    at = performance.now();
    render();
  };
  return found;
}

function members(render, name) {
  const found = asked(render, `/v1/instances?service=${name}`);
  let said = "";
  const order = async (instance, what) => {
    const more = what === "pause" ? await why(instance) : what === "drain" ? await sure(instance) : {};
    if (more === null) return;
    try {
      await request("POST", `/v1/instances/${encodeURIComponent(instance.id)}/${what}?service=${name}`, more);
      said = `${instance.id} is told to ${what}.`;
    } catch (error) {
      said = error.message;
    }
    found.see(true);
  };
  const button = (instance, what, words) => h("button", { type: "button", onclick: () => order(instance, what), "aria-label": `${words} ${instance.id}` }, words);
  const rows = table(
    render,
    "Instances",
    [
      { name: "Instance", key: ({ id }) => id, cell: ({ id }) => id },
      { name: "Version", key: ({ version }) => version, wide: true, cell: ({ version }) => version },
      { name: "State", key: ({ state }) => state, cell: state },
      { name: "In flight", number: true, wide: true, key: ({ inFlight }) => inFlight, cell: ({ inFlight, capacity }) => (capacity ? `${inFlight} of ${capacity}` : count(inFlight)) },
      { name: "Heard", number: true, wide: true, key: ({ lastSeen }) => lastSeen, cell: ({ lastSeen }) => (lastSeen ? `${since(lastSeen, live.at)} ago` : none()) },
      {
        name: "Tell it to",
        cell: (instance) => [
          instance.pause?.by === "operator" ? button(instance, "resume", "Resume") : button(instance, "pause", "Pause"),
          " ",
          instance.state !== "draining" && button(instance, "drain", "Drain"),
        ],
      },
    ],
    "Instance",
  );
  return {
    see: found.see,
    draw: () => [
      h("h2", null, "Instances"),
      h("p.result", { id: "ordered", role: "status" }, said),
      found.fault && h("p.fault", null, found.fault),
      found.body?.length ? rows(found.body) : found.body && h("p.empty", null, "There are none now."),
    ],
  };
}

const state = ({ state, pause, error }) => [
  state === "unhealthy" && mark("bad"),
  state,
  pause && h("span.quiet", null, ` ${pause.reason || `by ${pause.by}`}`, pause.until && [" until ", time(pause.until)]),
  error && h("span.quiet", null, error.since && ` for ${since(error.since, live.at)}`, `: ${error.reason}`),
];

async function why(instance) {
  const said = await ask({
    title: `Pause ${instance.id}`,
    text: "It takes no new messages, and finishes those that it has.",
    fields: [
      h("label", { for: "reason" }, "Reason, for other operators"),
      h("input", { id: "reason", name: "reason", maxlength: "200", autocomplete: "off" }),
      h("label", { for: "for" }, "For how long"),
      h("select", { id: "for", name: "for" }, [["", "until it is resumed"], ["5m", "5 minutes"], ["1h", "an hour"]].map(([value, words]) => h("option", { value }, words))),
    ],
    yes: "Pause",
  });
  return said && Object.fromEntries([...said].filter(([, value]) => value));
}

async function sure(instance) {
  const text = "It finishes what it has, and takes nothing more until its process is started again.";
  return (await ask({ title: `Drain ${instance.id}`, text, yes: "Drain", danger: true })) && {};
}

// --- scaling ----------------------------------------------------------------------------------------------------------------

function decisions(render, name) {
  const found = asked(render, `/v1/scale/${name}`);
  const rows = table(render, "Scaling", [
    { name: "Version", cell: ({ version }) => version },
    { name: "Replicas", number: true, cell: ({ replicas }) => known(replicas, count) },
    { name: "Should be", number: true, cell: ({ desired }) => known(desired, count) },
    { name: "Because", cell: ({ reason }) => reason },
  ]);
  const changes = table(render, "Decisions that changed something", [
    { name: "At", cell: ({ at }) => time(at) },
    { name: "Replicas", number: true, cell: ({ replicas }) => known(replicas, count) },
    { name: "Should be", number: true, cell: ({ desired }) => known(desired, count) },
    { name: "Waiting", number: true, cell: ({ ready }) => known(ready, count) },
    { name: "New /s", number: true, wide: true, cell: ({ arrivalRate }) => known(arrivalRate, rate) },
    { name: "Each takes", number: true, wide: true, cell: (row) => known(row.serviceSeconds, seconds) },
    { name: "Because", cell: ({ reason }) => reason },
  ]);
  const changed = () => (found.body ?? []).filter(({ past }) => past.length > 1);
  return {
    see: found.see,
    draw: () => [
      h("h2", null, "Scaling"),
      found.fault && h("p.empty", null, found.fault),
      found.body?.length > 0 && rows(found.body),
      changed().length > 0 && h("div.charts", null, changed().map(({ version, past }) => chart(`Replicas of ${version}`, [["there", steps(past, "replicas")], ["should be", steps(past, "desired")]], count))),
      changed().map(({ version, past }) =>
        h("details", { id: `decisions-${version}` }, h("summary", null, `When and why the replicas of ${version} changed`), changes([...past].reverse())),
      ),
    ],
  };
}

// The value at each sample time, from the decisions that changed it.
const steps = (past, name) => live.times.map((at) => past.findLast((decided) => Date.parse(decided.at) <= at)?.[name] ?? null);
