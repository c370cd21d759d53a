// The benchmark's job on BullMQ, with its default settings: one Redis, a lock for each running job, and a history.
//
// Usage: `node peer.js send SECONDS`, `result SECONDS`, `drain COUNT` or `work`, with the variables REDIS_URL and BODY.
// The first three are clients, as described in benchmarks/measure.py.
const { deepStrictEqual } = require("node:assert");
const { fork } = require("node:child_process");
const { Queue, QueueEvents, Worker } = require("bullmq");

// Longer than that of the Python clients, because V8 optimizes the code while it runs.
const WARM_UP_SECONDS = 1.5;
const CONCURRENCY = 32;
const WORKER_CONCURRENCY = 64;
const TIMEOUT_MS = 300_000;
const NAME = "jobs";

const url = new URL(process.env.REDIS_URL);
const connection = { host: url.hostname, port: Number(url.port), db: Number(url.pathname.slice(1)) };
const value = JSON.parse(process.env.BODY);

const concurrently = (count, run) => Promise.all(Array.from({ length: count }, run));
const work = () => new Worker(NAME, async (job) => job.data, { connection, concurrency: WORKER_CONCURRENCY });

// Returns the function that ends the measurement, and prints its result.
function startMeasurement() {
  console.log("measuring");
  const [cpuAtStart, startedAt] = [process.cpuUsage(), performance.now()];
  return (calls, warmUpCalls = 0, latencies = []) => {
    const [cpu, elapsedMs] = [process.cpuUsage(cpuAtStart), performance.now() - startedAt];
    latencies.sort((a, b) => a - b);
    const [p50_ms, p99_ms] = [0.5, 0.99].map((quantile) => latencies[Math.floor(latencies.length * quantile)] ?? null);
    const times = { seconds: elapsedMs / 1000, cpu: (cpu.user + cpu.system) / 1e6, p50_ms, p99_ms };
    console.log(JSON.stringify({ calls, warm_up_calls: warmUpCalls, ...times }));
  };
}

async function runClosedLoop(operation, concurrency, seconds) {
  async function runFor(duration) {
    const latencies = [];
    const deadline = performance.now() + duration * 1000;
    await concurrently(concurrency, async () => {
      for (let startedAt; (startedAt = performance.now()) < deadline; ) {
        await operation();
        latencies.push(performance.now() - startedAt);
      }
    });
    return latencies;
  }
  const warmUp = await runFor(WARM_UP_SECONDS);
  const finish = startMeasurement();
  const latencies = await runFor(seconds);
  finish(latencies.length, warmUp.length, latencies);
}

const send = (queue, seconds) => runClosedLoop(() => queue.add("job", value), CONCURRENCY, seconds);

async function result(queue, seconds) {
  const events = new QueueEvents(NAME, { connection, lastEventId: "0" });
  async function runJob() {
    const job = await queue.add("job", value);
    deepStrictEqual(await job.waitUntilFinished(events, TIMEOUT_MS), value);
  }
  const worker = fork(__filename, ["work"]);
  try {
    await runJob(); // waits for the worker to start
    await runClosedLoop(runJob, 1, seconds);
  } finally {
    worker.kill();
    await events.close();
  }
}

async function drain(queue, count) {
  await queue.addBulk(Array.from({ length: count }, () => ({ name: "job", data: value })));
  const { promise, resolve, reject } = Promise.withResolvers();
  let [completed, finish] = [0, null];
  const worker = work().on("error", reject);
  worker.on("completed", () => {
    finish ??= startMeasurement();
    if (++completed === count) resolve(finish(count - 1));
  });
  await promise.finally(() => worker.close());
}

async function main([action, amount]) {
  if (action === "work") return process.once("disconnect", process.exit) && work();
  const queue = new Queue(NAME, { connection });
  await { send, result, drain }[action](queue, Number(amount));
  await queue.close();
}

main(process.argv.slice(2));
