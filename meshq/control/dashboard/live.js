// The state of the mesh, as the control API streams it: everything once, then the records that have changed.
import { Failed, askForToken, fields } from "./api.js";

const HISTORY = ["waiting", "inRate", "outRate"];
const AGAIN = 2000;
const SILENT = 40000; // milliseconds without a byte after which the stream counts as lost

export const live = {
  at: 0, // the time of the last overview, in mesh time
  state: null, // {mesh, services, topics, calls, problems}: records by name
  times: [],
  history: new Map(), // topic -> {waiting, inRate, outRate}: a value for each of `times`
  fault: "", // why there is no stream
};

// Calls back with the first state, with every change, and when the stream is lost or back.
export async function follow(changed) {
  for (;;) {
    try {
      await read(changed);
      live.fault = "The control API has ended the stream.";
    } catch (error) {
      live.fault = error instanceof Failed ? error.message : "The control API does not answer.";
      if (error.status === 403) {
        if (await askForToken(error.message)) continue;
        live.fault = "This control API shows nothing without a token. Reload the page to give one.";
        return changed();
      }
    }
    changed();
    await new Promise((resolve) => setTimeout(resolve, AGAIN));
  }
}

async function read(changed) {
  const stop = new AbortController();
  let patience = setTimeout(() => stop.abort(), SILENT);
  const answer = await fetch("v1/overview", {
    headers: fields({ Accept: "text/event-stream" }),
    cache: "no-store",
    signal: stop.signal,
  });
  if (!answer.ok) throw new Failed(answer.status, (await answer.json().catch(() => null))?.detail ?? `It answers ${answer.status}.`);
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    clearTimeout(patience);
    patience = setTimeout(() => stop.abort(), SILENT);
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    for (const event of events) take(event);
    live.fault = "";
    if (events.length) changed();
  }
}

function take(event) {
  const lines = Object.fromEntries(event.split("\n").map((line) => line.split(/: (.*)/s, 2)));
  if (lines.event === "overview") begin(JSON.parse(lines.data));
  if (lines.event === "change") change(JSON.parse(lines.data));
}

function begin({ at, overview, history, intervalSeconds: every }) {
  live.at = at;
  live.state = overview;
  live.most = Math.round(600 / every);
  live.times = history.times;
  live.history = new Map(Object.entries(history.topics));
}

function change({ at, changes }) {
  live.at = at;
  for (const [kind, records] of Object.entries(changes)) {
    for (const [name, record] of Object.entries(records)) {
      if (record === null) delete live.state[kind][name];
      else live.state[kind][name] = record;
    }
  }
  remember(at);
}

function remember(at) {
  live.times.push(at);
  const gone = live.times.length > live.most;
  if (gone) live.times.shift();
  for (const topic of live.history.keys()) if (!(topic in live.state.topics)) live.history.delete(topic);
  for (const [topic, record] of Object.entries(live.state.topics)) {
    if (!live.history.has(topic)) {
      const before = Array(live.times.length - 1 + gone).fill(null);
      live.history.set(topic, Object.fromEntries(HISTORY.map((name) => [name, [...before]])));
    }
    const series = live.history.get(topic);
    for (const name of HISTORY) {
      series[name].push(record[name]);
      if (gone) series[name].shift();
    }
  }
}

// The records of one kind, as [name, record] pairs.
export const records = (kind) => Object.entries(live.state[kind]);
