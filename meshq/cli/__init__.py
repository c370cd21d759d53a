"""The `meshq` command-line interface."""
