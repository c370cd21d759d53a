// Sends batches of texts to the worker as jobs, and lets its users follow, list and cancel them.
import express from "express";
import createClient from "openapi-fetch";
import type { components, paths } from "./sidecar.js";

const sidecar = createClient<paths>({ baseUrl: process.env.MESHQ_URL, headers: { "Meshq-Api": "1" } });
const app = express().use(express.json());

app.post("/batches", async (request, response) => {
  const sent = await sidecar.POST("/v1/call/{target}", {
    params: {
      path: { target: "worker@1/texts/summarize?words=3" },
      header: { Prefer: "respond-async", "Meshq-Label": "tenant=acme" },
    },
    body: request.body,
  });
  if (sent.error) return response.status(sent.response.status).json(sent.error);
  // The body of a call has no type, because without `respond-async` it is the worker's own.
  const { id } = sent.data as components["schemas"]["Acceptance"];
  response.status(202).json({ id });
});

app.get("/batches", async (_request, response) => {
  const { data, error } = await sidecar.GET("/v1/jobs", {
    params: { query: { service: "worker", label: ["tenant=acme"] } },
  });
  if (error) return response.status(error.status).json(error);
  response.json(data.jobs.map(({ id, state }) => ({ id, state })));
});

// With the `index` of the previous response, this waits for the job's next change.
app.get("/batches/:id", async (request, response) => {
  const job = await sidecar.GET("/v1/jobs/{id}", {
    params: { path: request.params, query: { index: String(request.query.index ?? 0) }, header: { Prefer: "wait=30" } },
  });
  if (job.error) return response.status(job.error.status).json(job.error);
  const { state, progress, error } = job.data;
  response.json({ state, progress, error, index: job.response.headers.get("Meshq-Index") });
});

app.get("/batches/:id/summaries", async (request, response) => {
  const result = await sidecar.GET("/v1/jobs/{id}/result", {
    params: { path: request.params, header: { Prefer: "wait=30" } },
  });
  response.status(result.response.status).json(result.data ?? result.error);
});

app.delete("/batches/:id", async (request, response) => {
  const { error } = await sidecar.DELETE("/v1/jobs/{id}", { params: { path: request.params } });
  if (error) return response.status(error.status).json(error);
  response.sendStatus(202);
});

// The unique key lets the worker find the job by the article's ID.
app.put("/articles/:id", async (request, response) => {
  const sent = await sidecar.POST("/v1/call/{target}", {
    params: {
      path: { target: "worker@1/summaries/publish" },
      header: { Prefer: "respond-async", "Meshq-Unique-Key": request.params.id },
    },
    body: request.body,
  });
  response.status(sent.response.status).json(sent.data ?? sent.error);
});

app.post("/articles/:id/approval", async (request, response) => {
  const call = await sidecar.POST("/v1/call/{target}", {
    params: { path: { target: `worker@1/summaries/${encodeURIComponent(request.params.id)}/approval` } },
    body: request.body,
  });
  response.status(call.response.status).json(call.error);
});

app.post("/on/finished", (request, response) => {
  console.log(`finished a batch of ${request.body.texts} texts`);
  response.sendStatus(204);
});

app.listen(Number(process.env.PORT), "127.0.0.1");
