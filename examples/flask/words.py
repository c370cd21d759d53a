"""words: finds rude words in a text, and publishes an event when a word is banned."""

from meshq import Service

words = Service("words", version="1.0.0")
rude = {"drat", "fiddlesticks"}


@words.post("/check")
def check(entry: dict[str, str]) -> dict[str, list[str]]:
    return {"rude": sorted(rude & set(entry["text"].lower().split()))}


@words.put("/rude/{word}", status_code=204)
async def ban(word: str) -> None:
    rude.add(word.lower())
    await words.mesh.publish("words.banned", {"word": word.lower()})


if __name__ == "__main__":
    words.run()
