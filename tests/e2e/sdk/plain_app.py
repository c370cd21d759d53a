"""An existing FastAPI application, whose only use of the SDK is `meshq.run`."""

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

import meshq

released = asyncio.Event()


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, str]]:
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, released.set)
    print("startup", flush=True)
    yield {"greeting": "hello"}
    print("shutdown", flush=True)


app = FastAPI(lifespan=lifespan)


@app.post("/greet/{name}")
async def greet(name: str, request: Request) -> str:
    print("handler started", flush=True)
    await released.wait()
    print("handler finished", flush=True)
    return f"{request.state.greeting} {name}"


if __name__ == "__main__":
    meshq.run(app)
