# A cluster for `make test-kubernetes`. The control plane is tainted, so the tests never stop the API server.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes: [{role: control-plane}, {role: worker}, {role: worker}, {role: worker}]
