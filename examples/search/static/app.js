const POLL_INTERVAL_MS = 500;
const FINAL_STATES = ["succeeded", "failed", "cancelled"];

const tenant = document.querySelector("#tenant");
const summary = document.querySelector("#summary");
const matches = document.querySelector("#matches");
let currentSearch = new AbortController();

async function request(url, options) {
  const response = await fetch(url, { headers: { "Content-Type": "application/json" }, ...options });
  if (!response.ok) throw new Error(`The request failed with status ${response.status}.`);
  return response.json();
}

function createCard(template, title, tag) {
  const card = document.querySelector(template).content.firstElementChild.cloneNode(true);
  card.querySelector("h3").textContent = title;
  card.querySelector(".tag").textContent = tag;
  return card;
}

function showStatus(card, { state, percent, message, error }) {
  card.dataset.state = state;
  card.querySelector(".state").textContent = (state === "running" && message) || error || state;
  card.querySelector("progress").value = state === "succeeded" ? 100 : (percent ?? 0);
  card.querySelector("button").hidden = FINAL_STATES.includes(state);
}

async function upload(file, owner) {
  const card = createCard("#upload", file.name, owner);
  document.querySelector("#uploads").append(card);
  try {
    const body = JSON.stringify({ name: file.name, text: await file.text() });
    const { url } = await request(`/${owner}/uploads`, { method: "POST", body });
    card.querySelector("button").onclick = () => request(url, { method: "DELETE" });
    // An event stream for each upload would exhaust the browser's six connections.
    while (!FINAL_STATES.includes(card.dataset.state)) {
      showStatus(card, await request(url));
      await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
    }
  } catch (error) {
    showStatus(card, { state: "failed", error: error.message });
  }
}

function clearSearch() {
  currentSearch.abort();
  currentSearch = new AbortController();
  summary.textContent = "";
  matches.replaceChildren();
}

async function search(query) {
  clearSearch();
  summary.textContent = "Searching… This takes a few seconds if the model is scaled to zero.";
  const url = `/${tenant.value}/search?q=${encodeURIComponent(query)}`;
  try {
    const results = await request(url, { signal: currentSearch.signal });
    summary.textContent = results.length ? "The closest passages:" : `${tenant.value} has no documents yet.`;
    for (const result of results) {
      const card = createCard("#match", result.document, `similarity ${result.score.toFixed(2)}`);
      card.querySelector("p").textContent = result.passage;
      matches.append(card);
    }
  } catch (error) {
    if (error.name !== "AbortError") summary.textContent = error.message;
  }
}

tenant.onchange = clearSearch;

document.querySelector("#files").onchange = ({ target }) => {
  for (const file of target.files) upload(file, tenant.value);
  target.value = ""; // so that the same file can be chosen again
};

document.querySelector("form").onsubmit = (event) => {
  event.preventDefault();
  search(document.querySelector("#query").value);
};
