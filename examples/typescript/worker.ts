// Summarizes texts. A job is an ordinary request, so the client is needed only for progress reports and events.
import { setTimeout } from "node:timers/promises";
import express from "express";
import createClient from "openapi-fetch";
import type { paths } from "./sidecar.js";

const sidecar = createClient<paths>({ baseUrl: process.env.MESHQ_URL, headers: { "Meshq-Api": "1" } });
const app = express().use(express.json());

/** Simulates a slow language model. */
async function summarize(text: string, words: number): Promise<string> {
  await setTimeout(1000);
  return text.split(" ").slice(0, words).join(" ");
}

app.post("/texts/summarize", async (request, response) => {
  const texts: string[] = request.body.texts;
  const summaries = [];
  for (const [done, text] of texts.entries()) {
    await sidecar.PUT("/v1/jobs/{id}/progress", {
      params: { path: { id: request.get("Meshq-Message-Id")! } },
      body: { percent: (100 * done) / texts.length, message: `${done} of ${texts.length}` },
    });
    summaries.push(await summarize(text, Number(request.query.words)));
    // The sidecar closes the connection when the job is cancelled or times out.
    if (response.closed) return console.log("abandoned a batch");
  }
  const { error } = await sidecar.POST("/v1/publish/{event}", {
    params: { path: { event: "batch.finished" } },
    body: { texts: texts.length },
  });
  if (error) throw new Error(error.detail); // Express responds with 500, so the job is retried
  response.json(summaries);
});

app.listen(Number(process.env.PORT), "127.0.0.1");
