{{- if .Values.gateway.enabled }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: meshq-gateway
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-gateway, app.kubernetes.io/part-of: meshq}
automountServiceAccountToken: {{ .Values.gateway.kubernetes }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshq-gateway
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-gateway, app.kubernetes.io/part-of: meshq}
data:
  gateway.yaml: |2
    {{- if .Values.gateway.kubernetes }}
    kubernetes: {service: {{ .Release.Namespace }}/meshq-gateway, servicePerGateway: {{ .Values.gateway.servicePerGateway }}, ignoredAnnotations: {{ toJson .Values.gateway.ignoredAnnotations }}}
    {{- end }}
{{ indent 4 .Values.gateway.config }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: meshq-gateway
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-gateway, app.kubernetes.io/part-of: meshq}
spec:
  replicas: {{ .Values.gateway.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: meshq-gateway}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: meshq-gateway
        app.kubernetes.io/part-of: meshq
        app.kubernetes.io/version: {{ toJson .Chart.AppVersion }}
    spec:
      serviceAccountName: meshq-gateway
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: meshq-gateway}}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: meshq-gateway}}
      containers:
        - name: gateway
          image: {{ toJson .Values.image }}
          command: [meshq, gateway, --config, /etc/meshq-gateway/gateway.yaml]
          {{- if .Values.caSecret }}
          envFrom:
            - configMapRef: {name: meshq-ca}
          {{- end }}
          env:
            - {name: MESHQ_CONFIG, value: /etc/meshq/sidecar.yaml}
            {{- range .Values.gateway.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8080}
            - {name: https, containerPort: 8443}
            - {name: admin, containerPort: 3601}
          startupProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 2
            failureThreshold: 30
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            timeoutSeconds: 5
          lifecycle: # keep serving until the pod has been removed from the Service's endpoints
            preStop: {exec: {command: [sleep, "5"]}}
          securityContext: {{ toJson .Values.securityContext }}
          resources: {{ toJson .Values.gateway.resources }}
          volumeMounts:
            - {name: settings, mountPath: /etc/meshq, readOnly: true}
            - {name: config, mountPath: /etc/meshq-gateway, readOnly: true}
            {{- if .Values.gateway.tlsSecret }}
            - {name: tls, mountPath: /etc/meshq-tls, readOnly: true}
            {{- end }}
            {{- if .Values.caSecret }}
            - {name: ca, mountPath: /etc/meshq-ca, readOnly: true}
            {{- end }}
      volumes:
        - name: settings
          secret: {secretName: meshq-gateway}
        - name: config
          configMap: {name: meshq-gateway}
        {{- if .Values.gateway.tlsSecret }}
        - name: tls
          secret: {secretName: {{ .Values.gateway.tlsSecret }}}
        {{- end }}
        {{- if .Values.caSecret }}
        - name: ca
          secret: {secretName: {{ .Values.caSecret }}, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: meshq-gateway
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-gateway, app.kubernetes.io/part-of: meshq}
spec:
  type: {{ .Values.gateway.serviceType }}
  selector: {app.kubernetes.io/name: meshq-gateway}
  ports: # numeric, so that the gateway can find each listener's port
    - {name: http, port: 80, targetPort: 8080}
    - {name: https, port: 443, targetPort: 8443}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: meshq-gateway
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-gateway, app.kubernetes.io/part-of: meshq}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: meshq-gateway}
{{- if .Values.networkPolicies }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: meshq-gateway
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-gateway, app.kubernetes.io/part-of: meshq}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: meshq-gateway}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: http}
        - {port: https}
        {{- if .Values.gateway.servicePerGateway }}
        - {port: 10000, endPort: 32767} # pod ports of the per-Gateway Services
        {{- end }}
    # Metrics are reachable only from inside the cluster.
    - from:
        - namespaceSelector: {}
      ports:
        - {port: admin}
{{- end }}
{{- if .Values.gateway.kubernetes }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: meshq-gateway
  labels: {app.kubernetes.io/name: meshq-gateway, app.kubernetes.io/part-of: meshq}
rules:
  - apiGroups: ["", networking.k8s.io, gateway.networking.k8s.io]
    resources: [services, secrets, namespaces, ingresses, ingressclasses, gatewayclasses, gateways, httproutes, referencegrants]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io, gateway.networking.k8s.io]
    resources: [ingresses/status, gatewayclasses/status, gateways/status, httproutes/status]
    verbs: [patch]
  - {apiGroups: [""], resources: [events], verbs: [create]}
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [gatewayclasses.gateway.networking.k8s.io]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: meshq-gateway
  labels: {app.kubernetes.io/name: meshq-gateway, app.kubernetes.io/part-of: meshq}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: meshq-gateway}
subjects:
  - {kind: ServiceAccount, name: meshq-gateway, namespace: {{ .Release.Namespace }}}
{{- end }}
{{- if .Values.gateway.servicePerGateway }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: meshq-gateway
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-gateway, app.kubernetes.io/part-of: meshq}
rules:
  - {apiGroups: [""], resources: [services], verbs: [create, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: meshq-gateway
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-gateway, app.kubernetes.io/part-of: meshq}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: meshq-gateway}
subjects:
  - {kind: ServiceAccount, name: meshq-gateway, namespace: {{ .Release.Namespace }}}
{{- end }}
{{- end }}
