// Summarizes texts. A job is an ordinary request, so the client is needed only for progress, events and waits.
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

// A waiting job runs from the top each time that it resumes, so its values tell it what has already happened.
app.post("/summaries/publish", async (request, response) => {
  const id = request.get("Meshq-Message-Id")!;
  const { data: values, error } = await sidecar.GET("/v1/jobs/{id}/values", { params: { path: { id } } });
  if (error) throw new Error(error.detail);
  if (!("summary" in values)) {
    values.summary = await summarize(request.body.text, 3);
    console.log(`please approve: ${values.summary}`);
    const saved = await sidecar.PUT("/v1/jobs/{id}/values/{name}", {
      params: { path: { id, name: "summary" } },
      body: values.summary,
    });
    if (saved.error) throw new Error(saved.error.detail);
  }
  if (!("approval" in values)) return response.set("Meshq-Wait", "approval=7d").sendStatus(429);
  response.json({ summary: values.summary, published: values.approval === true }); // null after the timeout
});

// Only the service that runs a job can signal it, so the approver calls this handler.
app.post("/summaries/:key/approval", async (request, response) => {
  const job = await sidecar.GET("/v1/jobs/unique", {
    params: { query: { path: "/summaries/publish", key: request.params.key } },
  });
  if (job.error) return response.status(job.error.status).json(job.error);
  const { error } = await sidecar.PUT("/v1/jobs/{id}/values/{name}", {
    params: { path: { id: job.data.id, name: "approval" } },
    body: request.body.approved === true,
  });
  if (error) return response.status(error.status).json(error);
  response.sendStatus(204);
});

app.listen(Number(process.env.PORT), "127.0.0.1");
