"""An ordinary FastAPI app, which validates each request with a model and returns it.

`python -m benchmarks.fastapi_app PORT COUNT` runs it under uvicorn as a worker. Unless COUNT is 0, it prints its result
after that many jobs.
"""

import sys

import uvicorn
from fastapi import FastAPI
from pydantic import BaseModel

from benchmarks.measure import DrainMeter

JOB_PATH = "/work"

app = FastAPI()


class Order(BaseModel):
    id: int
    kind: str
    amount: float
    note: str


@app.post("/echo")
async def echo(order: Order) -> Order:
    return order


def add_job(worker: FastAPI, meter: DrainMeter | None) -> None:
    """Add the handler that the HTTP worker and the SDK worker share."""

    @worker.post(JOB_PATH)
    async def work(order: Order) -> Order:
        if meter is not None:
            meter.add()
        return order


if __name__ == "__main__":
    port, count = map(int, sys.argv[1:])
    add_job(app, DrainMeter(count) if count else None)
    uvicorn.run(app, port=port, log_level="warning")
