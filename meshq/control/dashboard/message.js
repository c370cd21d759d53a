// One message by its id: its trace, and its dead letter if it has one.
import { get } from "./api.js";
import { REASONS, actions } from "./dead_letters.js";
import { h } from "./dom.js";
import { called, known, many, prose, seconds, time } from "./format.js";

export function message(render, id) {
  const doing = actions(render);
  let letters = null;
  let way = null;
  let fault = "";
  let gone = false;

  const read = () =>
    get(`/v1/dead?id=${encodeURIComponent(id)}&full=true`)
      .then((found) => (letters = found))
      .catch((error) => (fault = error.message))
      .finally(render);
  read();
  get(`/v1/trace/${encodeURIComponent(id)}`)
    .then((found) => (way = found))
    .catch(() => {}) // no sidecar remembers it, or the user may not ask
    .finally(render);

  const act = async (what, letter) => {
    gone = await doing[what](letter.topic ?? "lost", [letter.id]);
    render();
  };
  return {
    title: () => "Message",
    draw: () => [
      h("p.way", null, letters?.[0]?.topic ? h("a", { href: `#/topic/${letters[0].topic}` }, called(letters[0].topic)) : h("a", { href: "#/queues" }, "Queues")),
      h("h1", null, letters?.length ? title(letters[0]) : "Message"),
      h("p.id", null, id),
      doing.draw(),
      fault && h("p.fault", null, fault),
      !letters && !fault && h("p.empty", null, "Looking for it among the dead letters."),
      letters?.length === 0 && !way && h("p.empty", null, prose(UNKNOWN)),
      way && theWay(way, letters?.length > 0),
      !gone && letters?.map((letter) => shown(letter, act)),
    ],
  };
}

const UNKNOWN =
  "No dead letter has this id, and no sidecar remembers it. " +
  "Find takes the name of a service or a queue, or the id of a message: `Meshq-Message-Id` of any answer of the mesh. " +
  "It does not know your own ids, such as those of orders, nor those of traces.";

const theWay = (way, isDead) =>
  h(
    "section",
    { "aria-label": "Its way" },
    !isDead && h("p", null, prose(`${way.state}: ${way.summary}`)), // the dead letter is shown below
    h("dl", null, way.steps.map((step) => [h("dt", null, time(step.at)), h("dd", null, [step.by ?? step.topic, step.text, step.seconds && seconds(step.seconds)].filter(Boolean).join(" · "))])),
  );

const title = (letter) => [letter.method, letter.path ?? letter.event ?? "unreadable"].filter(Boolean).join(" ");

const DEEPEST = 20; // levels that are indented: a body with thousands of them would become far too long

// JSON with a line for each value, and any other text as it is. Only white space changes: JavaScript would round large numbers.
export function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, DEEPEST))}`;
  return text.replace(/"(?:[^"\\]+|\\.)*"|[{[]\s*[}\]]|[{}[\],:]|\s+/g, (part) => {
    switch (part) {
      case "{":
      case "[":
        depth += 1;
        return part + line();
      case "}":
      case "]":
        depth -= 1;
        return line() + part;
      case ",":
        return part + line();
      case ":":
        return ": ";
    }
    return part.startsWith('"') ? part : part.replace(/\s/g, ""); // a text, an empty list or object, white space
  });
}

function shown(letter, act) {
  const facts = [
    ["Dead because", `${REASONS[letter.reason] ?? letter.reason}${letter.detail ? `: ${letter.detail}` : ""}`],
    ["The app answered", letter.status && `${letter.status}${letter.excerpt ? `: ${letter.excerpt}` : ""}`],
    ["Attempts", known(letter.attempts, String)],
    ["Accepted", time(letter.acceptedAt)],
    ["Dead since", time(letter.at)],
    ["Sent by", letter.sender ?? (letter.claimedCaller && `${letter.claimedCaller} (it says so; the broker does not prove it)`)],
    ["Last tried by", letter.servedBy],
    ["Replayed before", letter.replays ? many(letter.replays, "time") : null],
    ["Queue", letter.queue],
  ];
  return h(
    "section",
    { "aria-label": "Dead letter" },
    h(
      "p.buttons",
      null,
      h("button.main", { type: "button", onclick: () => act("replay", letter) }, "Replay"),
      h("button.apart", { type: "button", onclick: () => act("drop", letter) }, "Drop"),
    ),
    h("dl", null, facts.filter(([, value]) => value).map(([name, value]) => [h("dt", null, name), h("dd", null, value)])),
    h("h2", null, "Body"),
    letter.body ? h("pre", { tabindex: "0" }, indented(letter.body)) : h("p.empty", null, "It has none."),
    letter.bodyEncoding === "base64" && h("p.quiet", null, "It is not text, so it is shown as Base64."),
    letter.bodyTruncated && h("p.quiet", null, "This is its beginning. ", h("code", null, `meshq dead show --all ${letter.topic ?? "lost"} ${letter.id}`), " shows all of it."),
    letter.headers?.length > 0 && h("details", null, h("summary", null, many(letter.headers.length, "header")), h("dl", null, letter.headers.map(([name, value]) => [h("dt", null, name), h("dd", null, value)]))),
  );
}
