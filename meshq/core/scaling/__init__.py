"""The autoscaling algorithm: computes replica counts from queue and load samples, without I/O."""
