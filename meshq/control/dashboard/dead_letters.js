// Replaying and dropping dead letters.
import { request } from "./api.js";
import { ask } from "./dialog.js";
import { h } from "./dom.js";
import { count, many } from "./format.js";

const AT_ONCE = 500; // ids in one request

export const REASONS = {
  rejected: "the app refused it",
  attempts: "every attempt failed",
  deadline: "too late to start",
  undecodable: "unreadable",
  "no-such-version": "no instance of its version",
  "key-reused": "key used with another body",
  "too-large": "too large for the app",
  denied: "sender not allowed",
  unsendable: "refused by the broker",
  "delivery-limit": "sidecars were lost with it",
  "queue-gone": "its queue is gone",
  loop: "replayed too often",
};

// The progress of an action on dead letters, for `draw`; `render` is called as it advances.
export function actions(render) {
  let said = "";
  let stopping = null;
  const tell = (text) => {
    said = text;
    render();
  };

  async function replay(topic, ids) {
    const answer = await ask({
      title: `Replay ${many(ids.length, "dead letter")}`,
      text: "Each is tried again from its first attempt. It leaves the dead letters once its queue has it.",
      fields: [
        h("label", { for: "to" }, "To another address (empty: where each came from)"),
        h("input", { id: "to", name: "to", placeholder: "orders@2", autocomplete: "off", spellcheck: "false" }),
        h("label", { for: "pace" }, "How many a second (empty: all at once)"),
        h("input", { id: "pace", name: "pace", type: "number", min: "1", max: String(AT_ONCE), placeholder: "10" }),
      ],
      yes: "Replay",
    });
    if (answer === null) return false;
    const to = answer.get("to").trim();
    return change(topic, ids, "replay", to ? { to } : {}, Number(answer.get("pace")));
  }

  async function drop(topic, ids) {
    const text = "They are gone for good. Nothing can bring them back.";
    const answer = await ask({ title: `Drop ${many(ids.length, "dead letter")}`, text, yes: "Drop for good", danger: true });
    return answer !== null && change(topic, ids, "drop", {}, 0);
  }

  // `pace`: letters a second, 0 for no limit.
  async function change(topic, ids, what, more, pace) {
    const done = { drop: "dropped", replay: "replayed" }[what];
    const kept = new Map();
    let finished = 0;
    stopping = false;
    try {
      for (let first = 0; first < ids.length && !stopping; first += pace || AT_ONCE) {
        const begun = performance.now();
        const some = ids.slice(first, first + (pace || AT_ONCE));
        const { body } = await request("POST", `/v1/dead/${encodeURIComponent(topic)}/${what}`, { ids: some, ...more });
        finished += body.done;
        for (const letter of body.deadLetters) if (letter.outcome === "skipped") kept.set(letter.detail, (kept.get(letter.detail) ?? 0) + 1);
        if (body.error) kept.set(body.error, some.length - body.done);
        tell(`${count(finished)} of ${count(ids.length)} ${done}.`);
        if (pace && first + pace < ids.length) await new Promise((resolve) => setTimeout(resolve, 1000 - (performance.now() - begun)));
      }
      const stay = [...kept].map(([why, number]) => `${count(number)} ${number === 1 ? "stays" : "stay"}: ${why}.`);
      tell([`${many(finished, "dead letter")} ${done}.`, ...stay].join(" "));
    } catch (error) {
      tell(`${count(finished)} ${done}. ${error.message}`);
    }
    stopping = null;
    render();
    return finished > 0;
  }

  return {
    replay,
    drop,
    draw: () => [
      h("p.result", { id: "result", role: "status" }, said),
      stopping === false && h("button", { type: "button", onclick: () => (stopping = true) }, "Stop"),
    ],
  };
}
