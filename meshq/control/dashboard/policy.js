// The route policy of a service: edited as text, and stored only after the user has seen the changes.
import { request } from "./api.js";
import { h } from "./dom.js";
import { share } from "./format.js";

// YAML with a line for each part of the policy; the rest of a line is JSON, which is YAML too.
const text = (policy) =>
  Object.entries(policy)
    .filter(([key]) => key !== "service")
    .map(([key, value]) => `${key}: ${line(value)}\n`)
    .join("");

const line = (value) => JSON.stringify(value, null, 1).replace(/\n */g, " ");

const words = (value) => (value === undefined ? "not set" : line(value).replace(/^[{[] | [}\]]$|"/g, ""));

const EXAMPLE = 'current: 2\nweights: {"1": 90, "2": 10}\nwhenAbsent: fail\ntimeout: 10s';

export function editor(render, service) {
  const path = `/v1/routes/${service}`;
  let stored = null; // as it is now
  let wanted = null; // {policy, doubts}: what would be stored
  let open = false;
  let said = "";

  async function read() {
    try {
      const { body } = await request("GET", "/v1/routes");
      stored = body.find((policy) => policy.service === service) ?? {};
    } catch (error) {
      said = error.message;
    }
    render();
  }

  async function send(dry) {
    const body = document.getElementById("policy").value.trim() || "{}";
    const answer = await request("PUT", dry ? `${path}?dryRun=true` : path, body, "application/yaml");
    return { policy: answer.body, doubts: answer.headers.get("Meshq-Warnings") };
  }

  const attempt = (work) => async () => {
    said = "";
    try {
      await work();
    } catch (error) {
      said = error.message;
    }
    render();
  };
  const preview = attempt(async () => (wanted = await send(true)));
  const store = attempt(async () => {
    stored = (await send(false)).policy;
    wanted = null;
    open = false;
    said = "Stored. Every sidecar follows it within two seconds.";
  });

  function changes() {
    const keys = [...new Set([...Object.keys(stored), ...Object.keys(wanted.policy)])].filter((key) => key !== "service");
    const others = keys.filter((key) => JSON.stringify(stored[key]) !== JSON.stringify(wanted.policy[key]));
    if (!others.length) return h("p", null, "Nothing would change.");
    return h("dl.changes", null, others.map((key) => [h("dt", null, key), h("dd", null, h("del", null, words(stored[key])), " ", h("ins", null, words(wanted.policy[key])))]));
  }

  read();
  return {
    draw: ({ weights, current }) => [
      h("h2", null, "Route policy"),
      h("p.result", { id: "stored", role: "status" }, said),
      h("p", null, split(weights, current)),
      !open && stored && [text(stored) && h("pre", null, text(stored)), h("button", { type: "button", onclick: () => ((open = true), (said = ""), render()) }, "Change")],
      open &&
        h(
          "div.editor",
          null,
          h("label", { for: "policy" }, "Policy, as ", h("code", null, "meshq route show"), " has it"),
          h("textarea", { id: "policy", rows: "8", spellcheck: "false", placeholder: EXAMPLE, oninput: () => wanted && ((wanted = null), render()) }, text(stored)),
          wanted && h("section", { "aria-label": "What will change", role: "status" }, changes(), wanted.doubts && h("p.fault", null, wanted.doubts)),
          h(
            "p.buttons",
            null,
            h("button", { type: "button", onclick: () => ((open = false), (wanted = null), render()) }, "Cancel"),
            wanted ? h("button.main", { type: "button", id: "store", onclick: store }, "Store it") : h("button.main", { type: "button", id: "preview", onclick: preview }, "Show what will change"),
          ),
        ),
    ],
  };
}

function split(weights, current) {
  const all = Object.entries(weights ?? {});
  const total = all.reduce((sum, [, weight]) => sum + weight, 0);
  if (total) return `Calls that name no version: ${all.map(([major, weight]) => `${share(weight / total)} to v${major}`).join(", ")}.`;
  return current === undefined || current === null ? "Calls that name no version go to its only major version." : `Calls that name no version go to v${current}.`;
}
