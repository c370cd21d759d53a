// Requests to the control API. The operators' token, where one is needed, is kept for as long as the tab is open.
import { h } from "./dom.js";
import { ask } from "./dialog.js";

const KEPT = "meshq-token";

export class Failed extends Error {
  constructor(status, said) {
    super(said);
    this.status = status;
  }
}

export function fields(more) {
  const token = sessionStorage.getItem(KEPT);
  return { "Meshq-Api": "1", ...(token ? { "Meshq-Token": token } : {}), ...more };
}

// The answer's JSON and headers. If the API wants a token, asks the user for one and retries.
export async function request(method, path, body, type = "application/json") {
  for (;;) {
    const sent = body === undefined ? {} : { body: type === "application/json" ? JSON.stringify(body) : body };
    const headers = fields(body === undefined ? {} : { "Content-Type": type });
    let answer;
    try {
      answer = await fetch(path.slice(1), { method, headers, cache: "no-store", ...sent });
    } catch {
      throw new Failed(0, "The control API does not answer.");
    }
    const said = answer.status === 204 ? null : await answer.json().catch(() => null);
    if (answer.ok) return { body: said, headers: answer.headers };
    const why = said?.detail ?? `The control API answers ${answer.status}.`;
    if (answer.status !== 403 || !(await askForToken(why))) throw new Failed(answer.status, why);
  }
}

export const get = async (path) => (await request("GET", path)).body;

let asking = null;

// Resolves to true once there is a new token. Concurrent callers share one dialog.
export function askForToken(why) {
  asking ??= ask({
    title: "A token is needed",
    text: why,
    fields: [
      h("label", { for: "token" }, "Token"),
      h("input", { id: "token", name: "token", type: "password", autocomplete: "off", required: true }),
    ],
    yes: "Use it",
  }).then((said) => {
    asking = null;
    if (said === null) return false;
    sessionStorage.setItem(KEPT, said.get("token").trim());
    return true;
  });
  return asking;
}
