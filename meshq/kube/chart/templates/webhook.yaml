{{- if .Values.webhook.enabled }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: meshq-webhook
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
{{- if .Values.webhook.certManager }}
automountServiceAccountToken: false
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: meshq-webhook
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
spec:
  replicas: {{ .Values.webhook.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: meshq-webhook}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: meshq-webhook
        app.kubernetes.io/part-of: meshq
        app.kubernetes.io/version: {{ toJson .Chart.AppVersion }}
    spec:
      serviceAccountName: meshq-webhook
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: meshq-webhook}}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: meshq-webhook}}
      containers:
        - name: webhook
          image: {{ toJson .Values.image }}
          command: [meshq, webhook]
          args:
            - --sidecar-image={{ .Values.sidecarImage }}
            {{- if .Values.webhook.classic }}
            - --classic
            {{- end }}
            {{- if .Values.webhook.certManager }}
            - --tls-cert=/etc/meshq-tls/tls.crt
            - --tls-key=/etc/meshq-tls/tls.key
            {{- end }}
          env: {{ toJson .Values.webhook.env }}
          ports:
            - {name: https, containerPort: 9443}
          startupProbe: # ready once it has a certificate that the API server trusts
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            timeoutSeconds: 5
          lifecycle: # keep serving until the pod has been removed from the Service's endpoints
            preStop: {exec: {command: [sleep, "5"]}}
          securityContext: {{ toJson .Values.securityContext }}
          resources: {{ toJson .Values.webhook.resources }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.webhook.certManager }}
            - {name: tls, mountPath: /etc/meshq-tls, readOnly: true}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        {{- if .Values.webhook.certManager }}
        - name: tls
          secret: {secretName: meshq-webhook}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: meshq-webhook
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
spec:
  selector: {app.kubernetes.io/name: meshq-webhook}
  ports:
    - {name: https, port: 443, targetPort: https}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: meshq-webhook
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: meshq-webhook}
{{- if .Values.networkPolicies }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: meshq-webhook
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: meshq-webhook}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: https}
{{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: meshq-webhook
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
  {{- if .Values.webhook.certManager }}
  annotations: {cert-manager.io/inject-ca-from: {{ .Release.Namespace }}/meshq-webhook}
  {{- end }}
webhooks:
  # In namespaces labelled meshq.io/inject=enabled: every pod that does not opt out.
  - name: namespaces.inject.meshq.io
    namespaceSelector:
      matchExpressions:
        - {key: meshq.io/inject, operator: In, values: [enabled]}
        - &excludeSystemNamespaces
          key: kubernetes.io/metadata.name
          operator: NotIn
          values: [kube-system, kube-public, kube-node-lease, {{ .Release.Namespace }}]
    objectSelector:
      matchExpressions:
        - {key: meshq.io/inject, operator: NotIn, values: [enabled, disabled]}
    clientConfig: &clientConfig
      service: {name: meshq-webhook, namespace: {{ .Release.Namespace }}, path: /inject, port: 443}
    rules: &podRules
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE], scope: Namespaced}
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: {{ .Values.webhook.failurePolicy }}
    timeoutSeconds: {{ .Values.webhook.timeoutSeconds }}
  # In any namespace that does not opt out: pods labelled meshq.io/inject=enabled.
  - name: pods.inject.meshq.io
    namespaceSelector:
      matchExpressions:
        - {key: meshq.io/inject, operator: NotIn, values: [disabled]}
        - *excludeSystemNamespaces
    objectSelector:
      matchLabels: {meshq.io/inject: enabled}
    clientConfig: *clientConfig
    rules: *podRules
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: {{ .Values.webhook.failurePolicy }}
    timeoutSeconds: {{ .Values.webhook.timeoutSeconds }}
{{- if .Values.webhook.certManager }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: meshq-webhook
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: meshq-webhook
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
spec:
  secretName: meshq-webhook
  dnsNames: [meshq-webhook.{{ .Release.Namespace }}.svc]
  issuerRef: {name: meshq-webhook}
{{- else }}
---
# Holds the CA that the webhook's replicas share. It is created empty and the replicas fill it in, so that they do not
# need permission to create Secrets.
apiVersion: v1
kind: Secret
metadata:
  name: meshq-webhook
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: meshq-webhook
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [meshq-webhook], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: meshq-webhook
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: meshq-webhook}
subjects:
  - {kind: ServiceAccount, name: meshq-webhook, namespace: {{ .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: meshq-webhook
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
rules:
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    resourceNames: [meshq-webhook]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: meshq-webhook
  labels: {app.kubernetes.io/name: meshq-webhook, app.kubernetes.io/part-of: meshq}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: meshq-webhook}
subjects:
  - {kind: ServiceAccount, name: meshq-webhook, namespace: {{ .Release.Namespace }}}
{{- end }}
{{- end }}
