"""In-process implementations of the broker, registry and store, for `meshq dev` and tests."""
