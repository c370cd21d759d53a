"""Topic keys, as the embedded broker matches them."""

from collections.abc import Iterable

from meshq.adapters.embedded.exchange import topic_pattern


def matches(pattern: str, words: Iterable[str]) -> bool:
    return topic_pattern(pattern).fullmatch("".join(f"{word}." for word in words)) is not None
