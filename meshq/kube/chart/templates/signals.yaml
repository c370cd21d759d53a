{{- $component := dict "root" . "name" "meshq-signals" -}}
{{- if .Values.signals.enabled }}
apiVersion: v1
kind: ServiceAccount
{{ include "meshq.metadata" $component }}
automountServiceAccountToken: {{ .Values.signals.serviceAccountToken }}
---
{{ include "meshq.deployment" (dict "root" . "name" $component.name "replicas" .Values.signals.replicas) }}
      containers:
        - name: signals
          {{- include "meshq.container" . | nindent 10 }}
          command: [meshq, signals]
          env:
            {{- include "meshq.serverEnv" . | nindent 12 }}
            {{- range .Values.signals.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: keda, containerPort: 3591}
            - {name: http, containerPort: 3592}
            - {name: metrics-api, containerPort: 3593}
          {{- include "meshq.probes" (dict "port" "http" "live" "/livez" "ready" "/readyz") | nindent 10 }}
          resources: {{ toJson .Values.signals.resources }}
          volumeMounts:
            {{- include "meshq.caMount" . | indent 12 }}
      volumes:
        {{- include "meshq.caVolume" . | indent 8 }}
---
apiVersion: v1
kind: Service
{{ include "meshq.metadata" $component }}
spec:
  selector: {app.kubernetes.io/name: meshq-signals}
  ports:
    - {name: keda, port: 3591, targetPort: keda}
    - {name: http, port: 3592, targetPort: http}
    - {name: external-metrics, port: 443, targetPort: metrics-api}
---
{{ include "meshq.disruptionBudget" $component }}
{{- if .Values.networkPolicies }}
---
{{ include "meshq.networkPolicy" $component }}
  ingress:
    - ports:
        - {port: keda}
        - {port: http}
        - {port: metrics-api}
{{- end }}
{{- end }}
