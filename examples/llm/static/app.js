const form = document.querySelector("form");

form.addEventListener("submit", (event) => {
  event.preventDefault();
  const prompt = form.elements.prompt.value;
  const count = Number(event.submitter.value);
  for (let number = 1; number <= count; number++) generate(count > 1 ? `${prompt} (${number})` : prompt);
});

/** Send one prompt, and show its response in a new card while it arrives. */
async function generate(prompt) {
  const card = document.querySelector("template").content.firstElementChild.cloneNode(true);
  const [title, state, stop, text, footer] = card.querySelectorAll("h2, .state, button, .text, footer");
  const setState = (name) => (card.dataset.state = state.textContent = name);
  title.textContent = prompt;
  setState("Queued");
  document.querySelector("#responses").prepend(card);

  // Aborting closes the connection. meshq then skips the call if it is queued, or cancels it at the worker.
  const controller = new AbortController();
  stop.addEventListener("click", () => controller.abort());

  const sentAt = performance.now();
  try {
    const response = await fetch("generate", {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ prompt }),
      signal: controller.signal,
    });
    if (!response.ok) throw new Error(`status ${response.status}`);
    const waited = ((performance.now() - sentAt) / 1000).toFixed(1);
    setState("Generating");
    for await (const { token } of readEvents(response)) {
      text.append(token);
      footer.textContent = `Waited ${waited} s · ${text.childNodes.length} tokens`;
    }
    setState("Done");
  } catch (error) {
    // A broken stream also ends here, so a truncated response is never shown as done.
    setState(controller.signal.aborted ? "Stopped" : "Failed");
    if (!controller.signal.aborted) footer.textContent = error.message;
  }
  stop.remove();
}

/** Yield the JSON data of each server-sent event. EventSource is no option, because it cannot send a POST request. */
async function* readEvents(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let buffer = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (buffer + chunk.value).split("\n");
    buffer = lines.pop();
    for (const line of lines) if (line.startsWith("data:")) yield JSON.parse(line.slice("data:".length));
  }
}
