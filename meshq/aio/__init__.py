"""asyncio primitives: task ownership, timeouts, and reading and writing streamed bodies."""
