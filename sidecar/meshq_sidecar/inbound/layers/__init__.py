"""The features of inbound delivery, one layer each. `meshq_sidecar.inbound.stacks` lists them in order."""
