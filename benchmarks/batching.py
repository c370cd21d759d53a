"""Measures examples/search with and without `batch`, in alternating rounds: `make bench SUITE=batching`.

Each batch size has its own `meshq dev` with one model replica. "queries" are concurrent calls to the model with short
texts, and "passages" are the child jobs of one uploaded document.
"""

import argparse
import asyncio
import io
import json
import os
import statistics
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, redirect_stdout
from pathlib import Path

from meshq import Mesh, Operation
from tests.support.processes.dev_mesh import http_request
from tests.support.processes.example_mesh import EXAMPLES, RunningExample, running_search_example

BATCH_SIZES = (1, 16)
TEXTS_PER_ROUND = 192
EMBED = Operation("embed", "POST /embed", body=str, returns=list[float])


def embed_queries(example: RunningExample) -> None:
    async def call_all() -> None:
        async with Mesh(example.sidecar_urls["web"]) as mesh:
            await asyncio.gather(*(mesh.call(EMBED, f"Where is room {number}?") for number in range(TEXTS_PER_ROUND)))

    asyncio.run(call_all())


def upload_passages(example: RunningExample) -> None:
    paragraphs = (EXAMPLES / "search/samples/handbook.txt").read_text().split("\n\n")
    text = "\n\n".join(f"{number}. {paragraphs[number % len(paragraphs)]}" for number in range(TEXTS_PER_ROUND))
    body = json.dumps({"name": "handbook.txt", "text": text})
    web_url = example.app_urls["web"]
    path = http_request(web_url, "POST", "/acme/uploads", body, Content_Type="application/json").body["url"]
    while (state := http_request(web_url, "GET", path).body["state"]) != "succeeded":
        if state not in ("queued", "running"):
            raise RuntimeError(f"the upload is in state {state}:\n{example.dev.output}")
        time.sleep(0.1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f} before the start")
    rates = defaultdict(list)
    batch_counts = defaultdict(int)
    # Each mesh prints its whole log when it stops.
    with tempfile.TemporaryDirectory() as folder, redirect_stdout(io.StringIO()), ExitStack() as stack:
        examples = {}
        for size in BATCH_SIZES:
            edits = {"BATCH_SIZE: 16": f"BATCH_SIZE: {size}", "min: 0, max: 2": "min: 1, max: 1"}
            examples[size] = stack.enter_context(running_search_example(Path(folder, str(size)), edits))
            embed_queries(examples[size])  # warm-up
        for workload, run in (("queries", embed_queries), ("passages", upload_passages)):
            for number in range(rounds):
                for size in sorted(BATCH_SIZES, reverse=number % 2 == 1):
                    lines = examples[size].dev.lines
                    line_count = len(lines)
                    started_at = time.monotonic()
                    run(examples[size])
                    rates[workload, size].append(TEXTS_PER_ROUND / (time.monotonic() - started_at))
                    batch_counts[workload, size] += sum("batch of" in line for line in lines[line_count:])
    for (workload, size), values in rates.items():
        print(
            f"BATCH_SIZE={size:<2}  median {statistics.median(values):4.0f} {workload}/s"
            f" ({min(values):.0f} to {max(values):.0f}),"
            f" mean batch {rounds * TEXTS_PER_ROUND / batch_counts[workload, size]:.1f}"
        )


if __name__ == "__main__":
    main()
