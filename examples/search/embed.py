"""embed: converts a text to a vector. Concurrent requests share one run of the model."""

import os

import model
from operations import EMBED

from meshq import Service, batch

app = Service("embed")


@batch(max_size=int(os.environ["BATCH_SIZE"]), max_wait=0.01)
def encode(texts: list[str]) -> list[list[float]]:
    print(f"batch of {len(texts)}", flush=True)
    return model.encode(texts)


@app.implement(EMBED)
async def embed(text: str) -> list[float]:
    return await encode(text)


if __name__ == "__main__":
    app.run()
