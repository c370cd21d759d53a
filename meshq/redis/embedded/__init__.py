"""An in-process Redis, on which `meshq dev` and tests run the production registry and store."""
