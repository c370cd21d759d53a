"""The registry and the store of `meshq dev` and `TestMesh`."""
