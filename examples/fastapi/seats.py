"""seats: how many are left of each show. It has no port: other services reach it through the mesh."""

from collections import deque

from pydantic import BaseModel, Field

from meshq import Context, Problem, Service

seats = Service("seats", version="1.0.0")
left = {"hamlet": 3, "macbeth": 120}
released_message_ids: deque[str] = deque(maxlen=1000)  # the latest messages, by their ids: one may come twice


class Booking(BaseModel):
    show: str
    count: int = Field(ge=1, le=10)


class SeatsLeft(BaseModel):
    show: str
    left: int


@seats.post("/take")
async def take(booking: Booking) -> SeatsLeft:
    if booking.show not in left:
        raise Problem("no-such-show", f"{booking.show} is not played here", status=404)
    if left[booking.show] < booking.count:
        raise Problem("sold-out", f"of {booking.show} {left[booking.show]} seats are left", status=409)
    left[booking.show] -= booking.count
    return SeatsLeft(show=booking.show, left=left[booking.show])


@seats.post("/give-back")
async def give_back(booking: Booking, ctx: Context) -> None:
    if ctx.message_id not in released_message_ids:
        released_message_ids.append(ctx.message_id)
        left[booking.show] += booking.count
    # If this fails, the whole message is tried again.
    await seats.mesh.publish("seats.freed", SeatsLeft(show=booking.show, left=left[booking.show]))


if __name__ == "__main__":
    seats.run()
