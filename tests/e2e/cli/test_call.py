"""Streams, uploads and cancellation in `meshq call`, through the control API and directly through the broker."""

import hashlib
import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes.cli import CliDriver
from tests.support.processes.dev_mesh import (
    WAIT_TIMEOUT_SECONDS,
    echo_app,
    environment,
    free_port_block,
    meshq_command,
    running_dev,
    write_mesh,
)

APP_SOURCE = """
import asyncio, hashlib
from fastapi import Request
from fastapi.responses import StreamingResponse
from meshq import Service

app = Service("llm")

async def wait_for_cancellation(name):
    print(name, "started", flush=True)
    try:
        await asyncio.Event().wait()
    finally:
        print(name, "cancelled", flush=True)

@app.get("/silent")
async def silent():
    await wait_for_cancellation("silent")

@app.post("/stalled")
async def stalled(request: Request):
    await anext(request.stream())
    await wait_for_cancellation("stalled")

@app.on("files.added")
async def added(content: bytes):
    print("event of", len(content), "bytes", flush=True)

@app.get("/{name}")
async def events(name: str):
    async def generate():
        yield "data: 1\\n\\n"
        if name == "broken":
            raise RuntimeError("out of tokens")
        await wait_for_cancellation(name)
    return StreamingResponse(generate(), media_type="text/event-stream")

@app.post("/digest")
async def digest(request: Request):
    return [request.headers.get("content-length"), hashlib.sha256(await request.body()).hexdigest()]

@app.post("/reject", status_code=403)
async def reject():
    return "denied"

app.run()
"""
LARGE = "0123456789abcdef" * 300_000


@pytest.mark.parametrize(
    "via", ["control", pytest.param("broker", marks=[pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.long])]
)
def test_call_streams_uploads_and_cancels(via: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    servers, env = {}, {}
    if via == "broker":
        servers = {"broker": request.getfixturevalue("broker_url"), "registry": request.getfixturevalue("redis_url")}
        env = {"MESHQ_MESH": "trial", **{f"MESHQ_{name.upper()}_URL": url for name, url in servers.items()}}
        env["MESHQ_BLOB_URL"] = (tmp_path / "mesh" / ".meshq" / "blobs").as_uri()
    folder = tmp_path / "mesh"
    write_mesh(folder, echo_app("llm", free_port_block(), command=f"{sys.executable} llm.py"), mesh="trial", **servers)
    (folder / "llm.py").write_text(APP_SOURCE)
    (tmp_path / "large").write_text(LARGE)
    with running_dev(folder, "--control-port", "0") as dev:
        dev.wait_for("^llm +┆ ready after")
        env = env or {"MESHQ_CONTROL_URL": dev.control_url}
        cli = CliDriver(tmp_path, **env)

        broken = cli.run("call", "llm", "/broken")
        assert (broken.returncode, broken.stdout) == (1, "data: 1\n\n")
        assert "the response is incomplete" in broken.stderr

        digest = hashlib.sha256(LARGE.encode()).hexdigest()
        assert json.loads(cli.run_ok("call", "llm", "/digest", "-d", "@large")) == [str(len(LARGE)), digest]
        assert json.loads(cli.run_ok("call", "llm", "/digest", "-d", "@-", stdin=LARGE)) == [None, digest]
        rejected = cli.run("call", "llm", "/reject", "-d", "@large")
        assert (rejected.returncode, rejected.stdout) == (1, '"denied"')

        cli.run_ok("publish", "files.added", "-d", "@large")
        dev.wait_for(f"event of {len(LARGE)} bytes")

        for name, options, first_line in (
            ("endless", (), b"data: 1\n"),
            ("silent", (), b""),
            ("stalled", ("-d", "@/dev/zero"), b""),
        ):
            command = meshq_command("call", "llm", f"/{name}", *options)
            with subprocess.Popen(command, env=environment(**env), stdout=subprocess.PIPE) as process:
                try:
                    assert process.stdout is not None
                    dev.wait_for(f"{name} started")
                    assert process.stdout.read(len(first_line)) == first_line
                finally:
                    process.send_signal(signal.SIGINT)
                assert process.wait(WAIT_TIMEOUT_SECONDS) == 130
            dev.wait_for(f"{name} cancelled")
