"""Pages of docs/ that are made from the code, and the figures in docs/architecture.md."""
