{{- if .Values.signals.enabled }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: meshq-signals
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-signals, app.kubernetes.io/part-of: meshq}
automountServiceAccountToken: {{ .Values.signals.serviceAccountToken }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: meshq-signals
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-signals, app.kubernetes.io/part-of: meshq}
spec:
  replicas: {{ .Values.signals.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: meshq-signals}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: meshq-signals
        app.kubernetes.io/part-of: meshq
        app.kubernetes.io/version: {{ toJson .Chart.AppVersion }}
    spec:
      serviceAccountName: meshq-signals
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: meshq-signals}}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: meshq-signals}}
      containers:
        - name: signals
          image: {{ toJson .Values.image }}
          command: [meshq, signals]
          {{- if .Values.caSecret }}
          envFrom:
            - configMapRef: {name: meshq-ca}
          {{- end }}
          env: # not the whole Secret, because the services' passwords can be derived from MESHQ_CONTROL_SECRET
            {{- if .Values.secret }}
            - {name: MESHQ_MESH, valueFrom: {secretKeyRef: {name: {{ .Values.secret }}, key: MESHQ_MESH, optional: true}}}
            - {name: MESHQ_BROKER_URL, valueFrom: {secretKeyRef: {name: {{ .Values.secret }}, key: MESHQ_BROKER_URL}}}
            - {name: MESHQ_REGISTRY_URL, valueFrom: {secretKeyRef: {name: {{ .Values.secret }}, key: MESHQ_REGISTRY_URL}}}
            - {name: MESHQ_MANAGEMENT_URL, valueFrom: {secretKeyRef: {name: {{ .Values.secret }}, key: MESHQ_MANAGEMENT_URL, optional: true}}}
            {{- else }}
            - {name: MESHQ_MESH, valueFrom: {secretKeyRef: {name: meshq-servers, key: MESHQ_MESH, optional: true}}}
            - {name: MESHQ_BROKER_URL, valueFrom: {secretKeyRef: {name: meshq-servers, key: MESHQ_BROKER_URL}}}
            - {name: MESHQ_REGISTRY_URL, valueFrom: {secretKeyRef: {name: meshq-servers, key: MESHQ_REGISTRY_URL}}}
            - {name: MESHQ_MANAGEMENT_URL, valueFrom: {secretKeyRef: {name: meshq-servers, key: MESHQ_MANAGEMENT_URL, optional: true}}}
            {{- end }}
            {{- range .Values.signals.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: keda, containerPort: 3591}
            - {name: http, containerPort: 3592}
            - {name: metrics-api, containerPort: 3593}
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 30
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            timeoutSeconds: 5
          securityContext: {{ toJson .Values.securityContext }}
          resources: {{ toJson .Values.signals.resources }}
          {{- if .Values.caSecret }}
          volumeMounts:
            - {name: ca, mountPath: /etc/meshq-ca, readOnly: true}
      volumes:
        - name: ca
          secret: {secretName: {{ .Values.caSecret }}, items: [{key: ca.crt, path: ca.crt}]}
          {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: meshq-signals
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-signals, app.kubernetes.io/part-of: meshq}
spec:
  selector: {app.kubernetes.io/name: meshq-signals}
  ports:
    - {name: keda, port: 3591, targetPort: keda}
    - {name: http, port: 3592, targetPort: http}
    - {name: external-metrics, port: 443, targetPort: metrics-api}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: meshq-signals
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-signals, app.kubernetes.io/part-of: meshq}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: meshq-signals}
{{- if .Values.networkPolicies }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: meshq-signals
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-signals, app.kubernetes.io/part-of: meshq}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: meshq-signals}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: keda}
        - {port: http}
        - {port: metrics-api}
{{- end }}
{{- end }}
