"""Registry maintenance that sidecars, the control API and the autoscaling service share."""
