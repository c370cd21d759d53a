{{- if .Values.priorityClass.create }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
{{ include "meshq.clusterMetadata" (dict "name" .Values.priorityClass.name) }}
value: 1000000000 # the maximum outside Kubernetes' own classes
description: The meshq control plane, gateway and servers, on which all meshed pods depend.
{{- end }}
