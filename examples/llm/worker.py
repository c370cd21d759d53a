"""llm: streams generated text as server-sent events. It is a plain FastAPI app, with no code for the mesh."""

import asyncio
import os
import random
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise

from fastapi import FastAPI
from fastapi.sse import EventSourceResponse
from pydantic import BaseModel, Field

LOAD_SECONDS = float(os.environ.get("LOAD_SECONDS", "2"))
TOKEN_SECONDS = float(os.environ.get("TOKEN_SECONDS", "0.1"))
TRAINING_TEXT = """
The lighthouse keeper climbed the stairs before the storm reached the coast. The storm carried the smell of salt over the
harbour, and the boats returned before the night. The night was long, and the keeper wrote a letter to the captain of the
last ferry. The captain watched the light from the sea, and the sea was as dark as ink. A letter arrived in the morning,
and the harbour was quiet again. The boats left the coast in the morning, and the keeper watched the sea from the stairs.
The light turned slowly over the water, and the last ferry carried a letter to the lighthouse.
"""


class Model:
    """A stand-in for a language model: a Markov chain that is slow to load and slow to generate."""

    def __init__(self) -> None:
        self._successors: dict[str, list[str]] = defaultdict(list)

    async def load(self) -> None:
        await asyncio.sleep(LOAD_SECONDS)
        words = TRAINING_TEXT.split()
        for word, successor in pairwise([*words, words[0]]):
            self._successors[word].append(successor)

    async def generate(self, prompt: str, max_tokens: int) -> AsyncIterator[str]:
        sampler, word = random.Random(prompt), "The"
        for _ in range(max_tokens):
            await asyncio.sleep(TOKEN_SECONDS)
            yield f"{word} "
            word = sampler.choice(self._successors[word])


class Generation(BaseModel):
    prompt: str
    max_tokens: int = Field(100, ge=1, le=10_000)


model = Model()


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    # uvicorn opens its port only after this, so prompts stay in the queue while the model loads.
    await model.load()
    yield


app = FastAPI(lifespan=lifespan)


@app.post("/generate", response_class=EventSourceResponse)
async def generate(generation: Generation) -> AsyncIterator[dict[str, str]]:
    """Send one event for each token. If the client disconnects, FastAPI cancels this generator."""
    count = 0
    try:
        async for token in model.generate(generation.prompt, generation.max_tokens):
            count += 1
            yield {"token": token}
    finally:
        print(f"{'finished' if count == generation.max_tokens else 'cancelled'} after {count} tokens", flush=True)
