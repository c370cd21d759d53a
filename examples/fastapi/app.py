"""boxoffice: a FastAPI app whose routes serve both browsers and other services.

`Service` is a subclass of `FastAPI` that adds event handlers (`app.on`) and a mesh client (`app.mesh`).
"""

from itertools import count

from fastapi import HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel

from meshq import CallError, Service

app = Service("boxoffice", version="1.0.0")  # needs a sidecar: `meshq dev`


class Booking(BaseModel):
    show: str
    count: int


class SeatsLeft(BaseModel):
    show: str
    left: int


bookings: dict[int, Booking] = {}
booking_ids = count(1)
news: list[str] = []


@app.exception_handler(CallError)
async def call_failed(_: Request, error: CallError) -> JSONResponse:
    """Pass on a rejection, failure or timeout of the call to seats."""
    return JSONResponse({"detail": error.detail}, error.status)


@app.post("/bookings", status_code=201)
async def book(booking: Booking) -> dict[str, int]:
    seats = await app.mesh.call("seats", "POST /take", booking, returns=SeatsLeft, timeout=5)
    booking_id = next(booking_ids)
    bookings[booking_id] = booking
    return {"booking": booking_id, "left": seats.left}


@app.delete("/bookings/{booking_id}", status_code=202)
async def cancel(booking_id: int) -> dict[str, int]:
    booking = bookings.pop(booking_id, None)
    if booking is None:
        raise HTTPException(404, "no such booking")
    try:
        # `send` does not wait for a response: if seats is down, the message waits in its queue.
        await app.mesh.send("seats", "POST /release", booking)
    except CallError:
        bookings[booking_id] = booking  # it can be cancelled again
        raise
    return {"cancelled": booking_id}


@app.get("/news")
async def latest() -> list[str]:
    return news


@app.get("/bookings")
async def booked(show: str) -> dict[str, int]:
    return {"booked": sum(booking.count for booking in bookings.values() if booking.show == show)}


@app.on("seats.freed", mode="broadcast")  # broadcast: every replica receives the event
async def freed(seats: SeatsLeft) -> None:
    news.append(f"{seats.show}: {seats.left} seats available")
