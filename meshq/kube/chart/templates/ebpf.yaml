{{- if .Values.capture.ebpf }}
{{- $component := dict "root" . "name" "meshq-ebpf" }}
apiVersion: v1
kind: ServiceAccount
{{ include "meshq.metadata" $component }}
---
# The agent watches these two objects, to tell an uninstallation from a restart.
{{ include "meshq.role" $component }}
rules:
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [meshq-ebpf], verbs: [list, watch]}
---
{{ include "meshq.clusterRole" $component }}
rules:
  - {apiGroups: [""], resources: [namespaces], resourceNames: [{{ toJson .Release.Namespace }}], verbs: [list, watch]}
---
apiVersion: apps/v1
kind: DaemonSet
{{ include "meshq.metadata" $component }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: meshq-ebpf}
  # A new agent that crashes halts the rollout, although the previous version's programs pass its probe.
  minReadySeconds: 10
  template:
    metadata:
      {{ include "meshq.labels" $component }}
    spec:
      hostNetwork: true # so that it starts before the pods of a new node, which wait for the network plugin
      serviceAccountName: meshq-ebpf
      enableServiceLinks: false
      priorityClassName: system-node-critical
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: agent
          image: {{ include "meshq.image" (dict "root" . "name" "meshq" "override" .Values.image) | toJson }}
          command: [meshq, ebpf-agent, $(POD_UID)]
          env:
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
          readinessProbe:
            exec: {command: [sh, -c, "ls /host/bpf/meshq/meshq_connect6-*"]}
            timeoutSeconds: 5
          lifecycle: # so that the watch reports an uninstallation before the signal arrives
            preStop: {exec: {command: [sleep, "2"]}}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # Without PERFMON, the verifiers of older kernels, such as 6.1, reject the programs' use of the stack.
            capabilities: {drop: [ALL], add: [BPF, NET_ADMIN, PERFMON]}
            seLinuxOptions: {type: spc_t}
          # The limit includes the kernel's memory for the maps: 17 MiB, and up to 130 MiB when they are full.
          resources: {requests: {cpu: 10m, memory: 96Mi}, limits: {memory: 256Mi}}
          volumeMounts:
            - {name: cgroup, mountPath: /host/cgroup, readOnly: true}
            - {name: bpf, mountPath: /host/bpf}
      volumes:
        - {name: cgroup, hostPath: {path: /sys/fs/cgroup, type: Directory}}
        - {name: bpf, hostPath: {path: /sys/fs/bpf, type: Directory}}
{{- end }}
