"""An in-process broker, for `meshq dev` and tests."""
