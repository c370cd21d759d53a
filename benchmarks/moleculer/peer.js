// Request-reply with Moleculer on its AMQP transporter.
//
// `serve URL` runs an echo service. `call URL` is a closed-loop client, as described in benchmarks/measure.py.
// The transporter is tuned: by default, it has a prefetch of 1 and uses Nagle's algorithm.
const { parseArgs } = require("node:util");
const { ServiceBroker } = require("moleculer");

// Longer than that of the Python clients, because V8 optimizes the code while it runs.
const WARM_UP_SECONDS = 1.5;

const option = (value) => ({ type: "string", default: value });
const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    concurrency: option("1"),
    callers: option("1"),
    "body-bytes": option("256"),
    seconds: option("2"),
  },
});
const [role, url] = positionals;
const tuning = { prefetch: 100, socketOptions: { noDelay: true } };
const transporter = { type: "AMQP", options: { url, ...tuning } };
const createBroker = (nodeID) => new ServiceBroker({ nodeID, transporter, logger: false });

async function serve() {
  const broker = createBroker("echo");
  broker.createService({ name: "echo", actions: { echo: (context) => context.params } });
  await broker.start();
  console.log("ready");
}

async function call() {
  const body = { id: 12345, kind: "order.created", amount: 129.95, note: "" };
  body.note = "x".repeat(values["body-bytes"] - JSON.stringify(body).length);
  const brokers = Array.from({ length: +values.callers }, (_, number) => createBroker(`caller-${number}`));
  await Promise.all(brokers.map((broker) => broker.start().then(() => broker.waitForServices("echo", 30_000, 20))));

  async function runFor(seconds) {
    const latencies = [];
    const deadline = performance.now() + seconds * 1000;
    async function caller(_, number) {
      for (let startedAt; (startedAt = performance.now()) < deadline; ) {
        const response = await brokers[number % brokers.length].call("echo.echo", body);
        if (response.note !== body.note) throw new Error("the response differs from the request");
        latencies.push(performance.now() - startedAt);
      }
    }
    await Promise.all(Array.from({ length: +values.concurrency }, caller));
    return latencies;
  }

  const warmUp = await runFor(WARM_UP_SECONDS);
  console.log("measuring");
  const [cpuAtStart, startedAt] = [process.cpuUsage(), performance.now()];
  const latencies = await runFor(values.seconds);
  const [cpu, elapsedMs] = [process.cpuUsage(cpuAtStart), performance.now() - startedAt];
  latencies.sort((a, b) => a - b);
  const result = {
    calls: latencies.length,
    warm_up_calls: warmUp.length,
    seconds: elapsedMs / 1000,
    cpu: (cpu.user + cpu.system) / 1e6,
    p50_ms: latencies[Math.floor(latencies.length * 0.5)],
    p99_ms: latencies[Math.floor(latencies.length * 0.99)],
  };
  console.log(JSON.stringify(result));
  await Promise.all(brokers.map((broker) => broker.stop()));
}

({ serve, call })[role]();
