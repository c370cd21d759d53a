"""tasks: the equivalent of Celery tasks. client.py queues them with `send`, and all replicas share the work.

A task that raises an exception is retried: 5 attempts in about 2.6 minutes (MESHQ_RETRY).
"""

from meshq import Context, Service

tasks = Service("tasks", version="1.0.0")


@tasks.post("/resize")
def resize(image: dict[str, int]) -> dict[str, int]:
    return {"width": image["width"] // 2, "height": image["height"] // 2}


@tasks.post("/fetch")
async def fetch(page: dict[str, str], ctx: Context) -> dict[str, object]:
    if ctx.attempt < 3:  # simulate two temporary failures
        ctx.retry(after=1, reason=f"{page['url']} is busy")  # ends this attempt; the next one starts in a second
    return {"url": page["url"], "attempts": ctx.attempt}


@tasks.post("/remind")
async def remind(reminder: dict[str, str]) -> str:
    return f"it is time to {reminder['what']}"


@tasks.post("/divide")
async def divide(numbers: dict[str, int], ctx: Context) -> float:
    if numbers["by"] == 0:
        ctx.reject("nobody can divide by 0")  # raises a 422 Problem: no retry, and the sender gets the reason
    return numbers["what"] / numbers["by"]


if __name__ == "__main__":
    tasks.run()
