// The frame around the pages: which one is shown, the state of the connection, and finding things by name.
import { h, show } from "./dom.js";
import { follow, live } from "./live.js";
import { message } from "./message.js";
import { now } from "./overview.js";
import { queues } from "./queues.js";
import { service, services } from "./services.js";
import { topic } from "./topic.js";
import { seconds } from "./format.js";

const PAGES = { "": now, queues, services, service, topic, message };
const main = document.getElementById("main");
const found = (id) => document.getElementById(id);

let page = null; // {title, draw}: made anew when the address changes
let told = new Set(); // problems already announced to screen readers

function open() {
  const [name = "", ...rest] = location.hash.replace(/^#\/?/, "").split("/").map(decodeURIComponent);
  page = (PAGES[name] ?? now)(render, ...rest);
  for (const link of document.querySelectorAll("nav a")) {
    const here = link.getAttribute("href").slice(2) === { topic: "queues", message: "queues", service: "services" }[name] || link.hash === `#/${name}`;
    if (here) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
}

function render() {
  if (document.hidden) return;
  if (live.state) {
    show(main, page.draw());
    document.title = `${page.title()} · meshq ${live.state.mesh.mesh.name ?? ""}`.trim();
    found("mesh").textContent = live.state.mesh.mesh.name ?? "";
    show(found("names"), [...Object.keys(live.state.services), ...Object.keys(live.state.topics)].map((name) => h("option", { value: name })));
    tell();
  } else if (live.fault) {
    show(main, h("h1", null, "The mesh cannot be shown"), h("p", null, live.fault));
  }
  connection();
}

function connection() {
  const lost = live.fault && live.state ? `Lost: what you see is ${seconds(Math.max(1, Math.round((Date.now() - arrived) / 1000)))} old` : live.fault && "No connection";
  const place = found("link");
  const words = lost || "Live";
  if (place.textContent !== words) place.textContent = words;
  place.className = lost ? "lost" : "";
  document.body.classList.toggle("old", Boolean(lost));
}

// New problems are announced to screen readers once, on any page.
function tell() {
  const problems = Object.entries(live.state.problems);
  const fresh = problems.filter(([name]) => !told.has(name)).map(([, { summary }]) => summary);
  if (fresh.length && told.size + fresh.length <= 20) found("news").textContent = fresh.join(" ");
  told = new Set(problems.map(([name]) => name));
}

let arrived = Date.now();

addEventListener("hashchange", () => {
  open();
  render();
  scrollTo(0, 0);
  main.focus({ preventScroll: true }); // a screen reader starts at the new page
});
document.addEventListener("visibilitychange", render);
document.addEventListener("keydown", (event) => {
  const writing = event.target.closest("input, textarea, select, dialog");
  if (event.key === "/" && !writing && !event.ctrlKey && !event.metaKey && !event.altKey) {
    event.preventDefault();
    found("find").elements.name.focus();
  }
});
found("find").addEventListener("submit", (event) => {
  event.preventDefault();
  const wanted = event.target.elements.name.value.trim();
  if (!wanted) return;
  const kind = live.state?.services[wanted] ? "service" : live.state?.topics[wanted] ? "topic" : "message";
  event.target.reset();
  location.hash = `#/${kind}/${encodeURIComponent(wanted)}`;
});

open();
setInterval(connection, 1000);
follow(() => {
  if (!live.fault) arrived = Date.now();
  render();
});
