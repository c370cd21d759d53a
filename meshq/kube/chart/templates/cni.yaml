{{- if eq .Values.capture.mode "cni" }}
{{- $component := dict "root" . "name" "meshq-cni" }}
apiVersion: apps/v1
kind: DaemonSet
{{ include "meshq.metadata" $component }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: meshq-cni}
  template:
    metadata:
      {{ include "meshq.labels" $component }}
    spec:
      hostNetwork: true # so that it starts, and repairs the plugin, even while the node's CNI configuration is broken
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: install
          image: {{ include "meshq.image" (dict "root" . "name" "meshq" "override" .Values.image) | toJson }}
          command: [/usr/share/meshq/cni/install, {{ toJson .Values.capture.cniBinDir }}, {{ toJson .Values.capture.cniConfDir }}]
          readinessProbe:
            exec: {command: [grep, -rqs, meshq-cni, {{ toJson .Values.capture.cniConfDir }}]}
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
          volumeMounts:
            - {name: bin, mountPath: {{ toJson .Values.capture.cniBinDir }}}
            - {name: conf, mountPath: {{ toJson .Values.capture.cniConfDir }}}
      volumes:
        - {name: bin, hostPath: {path: {{ toJson .Values.capture.cniBinDir }}}}
        - {name: conf, hostPath: {path: {{ toJson .Values.capture.cniConfDir }}}}
{{- end }}
