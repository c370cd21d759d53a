"""An ordinary FastAPI app, which validates each request with a model and returns it."""

from fastapi import FastAPI
from pydantic import BaseModel

app = FastAPI()


class Order(BaseModel):
    id: int
    kind: str
    amount: float
    note: str


@app.post("/echo")
async def echo(order: Order) -> Order:
    return order
