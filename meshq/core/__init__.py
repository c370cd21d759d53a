"""Pure domain logic: no I/O, clock, randomness or asyncio."""
