"""Dead letters: read, replayed, dropped."""
