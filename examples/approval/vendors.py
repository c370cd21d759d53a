"""Stand-ins for a language model, a mail service and an e-signature service."""

import asyncio
from collections.abc import AsyncIterator

from pydantic import BaseModel


class SignatureEvent(BaseModel):
    """The body of the e-signature service's webhook."""

    reference: str
    status: str


async def stream_model(prompt: str) -> AsyncIterator[str]:
    """Repeat the prompt's text, one word at a time."""
    for word in prompt.partition(": ")[2].split():
        await asyncio.sleep(0.1)
        yield f"{word} "


async def mail(to: str, text: str) -> None:
    print(f"mail to {to}: {text}", flush=True)


async def request_signature(reference: str) -> None:
    print(f"signature requested for {reference}", flush=True)
