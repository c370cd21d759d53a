"""The inputs and outputs of autoscaling, which the sidecar, the CLI and `meshq.scaling` share."""
