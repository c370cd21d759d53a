"""seats: tracks the free seats of each show. It has no port: other services reach it through the mesh."""

from collections import deque

from pydantic import BaseModel, Field

from meshq import Context, Problem, Service

seats = Service("seats", version="1.0.0")
left = {"hamlet": 3, "macbeth": 120}
released_message_ids: deque[str] = deque(maxlen=1000)  # recent ids, because a message may be delivered twice


class Booking(BaseModel):
    show: str
    count: int = Field(ge=1, le=10)


class SeatsLeft(BaseModel):
    show: str
    left: int


@seats.post("/take")
async def take(booking: Booking) -> SeatsLeft:
    if booking.show not in left:
        raise Problem("no-such-show", f"{booking.show} is not on the programme", status=404)
    if left[booking.show] < booking.count:
        raise Problem("sold-out", f"{booking.show} has only {left[booking.show]} seats left", status=409)
    left[booking.show] -= booking.count
    return SeatsLeft(show=booking.show, left=left[booking.show])


@seats.post("/release")
async def release(booking: Booking, ctx: Context) -> None:
    if ctx.message_id not in released_message_ids:
        released_message_ids.append(ctx.message_id)
        left[booking.show] += booking.count
    # If publishing fails, the whole message is retried.
    await seats.mesh.publish("seats.freed", SeatsLeft(show=booking.show, left=left[booking.show]))


if __name__ == "__main__":
    seats.run()
