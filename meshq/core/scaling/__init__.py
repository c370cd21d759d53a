"""The types and calculations that the autoscaler shares with other packages, without I/O.

The autoscaler itself, including the algorithm that computes replica counts, is `meshq.scaling`. This package holds the
parts that others need without depending on that service: route policies contain a scaling policy (`model`, `policy`),
the RabbitMQ statistics clients use `counters`, and the Kubernetes client uses `deployment`.
"""
