"""`meshq scale simulate`: replays traffic traces through the autoscaling algorithm."""
