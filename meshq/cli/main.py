"""The whole `meshq` command tree, for the reference pages and for tests."""

from meshq.cli.tree import build_app

app = build_app()
