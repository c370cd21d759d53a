"""Topic keys, as the embedded broker matches them."""

from collections.abc import Iterable

from meshq.broker.embedded.exchange import compile_topic_pattern


def topic_matches(pattern: str, words: Iterable[str]) -> bool:
    return compile_topic_pattern(pattern).fullmatch("".join(f"{word}." for word in words)) is not None
