{{- if .Values.rabbitmq.create }}
apiVersion: v1
kind: Secret
metadata:
  name: meshq-rabbitmq
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-rabbitmq, app.kubernetes.io/part-of: meshq}
stringData:
  # The control API's user; services recognise the control API by this name. `meshq policy apply` does not change it.
  username: meshq-control
  password: {{ toJson .Values.password }}
  # The Erlang cookie, with which the nodes authenticate each other.
  cookie: {{ toJson .Values.password }}
  default_user.conf: |
    default_user = meshq-control
    default_pass = {{ .Values.password }}
    default_vhost = {{ .Values.mesh }}
{{- if .Values.rabbitmq.operator }}
---
apiVersion: rabbitmq.com/v1beta1
kind: RabbitmqCluster
metadata:
  name: meshq-rabbitmq
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-rabbitmq, app.kubernetes.io/part-of: meshq}
spec:
  replicas: 3
  image: {{ toJson .Values.rabbitmq.image }}
  imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
  tolerations: {{ toJson .Values.tolerations }}
  resources: {{ toJson .Values.rabbitmq.resources }}
  {{- if .Values.nodeSelector }}
  override:
    statefulSet:
      spec:
        template:
          spec:
            containers: [] # required by the operator's schema; the operator merges this with its own
            nodeSelector: {{ toJson .Values.nodeSelector }}
  {{- end }}
  secretBackend: {externalSecret: {name: meshq-rabbitmq}}
  persistence:
    storage: {{ .Values.rabbitmq.storage }}
    {{- if .Values.rabbitmq.storageClassName }}
    storageClassName: {{ .Values.rabbitmq.storageClassName }}
    {{- end }}
  rabbitmq:
    additionalConfig: {{ toJson (.Files.Get "files/rabbitmq.conf") }}
{{- else }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshq-rabbitmq
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-rabbitmq, app.kubernetes.io/part-of: meshq}
data:
  rabbitmq.conf: {{ toJson (.Files.Get "files/rabbitmq.conf") }}
  enabled_plugins: "[rabbitmq_management,rabbitmq_prometheus]."
  cluster.conf: |
    cluster_formation.peer_discovery_backend = classic_config
    cluster_formation.classic_config.nodes.1 = rabbit@meshq-rabbitmq-0.meshq-rabbitmq-nodes
    cluster_formation.classic_config.nodes.2 = rabbit@meshq-rabbitmq-1.meshq-rabbitmq-nodes
    cluster_formation.classic_config.nodes.3 = rabbit@meshq-rabbitmq-2.meshq-rabbitmq-nodes
    # Queues that are declared before all three nodes have joined gain their other replicas later.
    cluster_formation.target_cluster_size_hint = 3
    quorum_queue.continuous_membership_reconciliation.enabled = true
    quorum_queue.continuous_membership_reconciliation.target_group_size = 3
---
apiVersion: v1
kind: Service
metadata:
  name: meshq-rabbitmq
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-rabbitmq, app.kubernetes.io/part-of: meshq}
spec:
  selector: {app.kubernetes.io/name: meshq-rabbitmq}
  ports:
    - {name: amqp, port: 5672, targetPort: amqp}
    - {name: management, port: 15672, targetPort: management}
    - {name: prometheus, port: 15692, targetPort: prometheus}
---
apiVersion: v1
kind: Service
metadata:
  name: meshq-rabbitmq-nodes
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-rabbitmq, app.kubernetes.io/part-of: meshq}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # the nodes must discover each other before they are ready
  selector: {app.kubernetes.io/name: meshq-rabbitmq}
  ports:
    - {name: epmd, port: 4369, targetPort: epmd}
    - {name: nodes, port: 25672, targetPort: nodes}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: meshq-rabbitmq
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-rabbitmq, app.kubernetes.io/part-of: meshq}
spec:
  replicas: 3
  serviceName: meshq-rabbitmq-nodes
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: meshq-rabbitmq}
  template:
    metadata:
      labels: {app.kubernetes.io/name: meshq-rabbitmq, app.kubernetes.io/part-of: meshq}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 600
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      # The image's user, which owns the image's directories.
      securityContext: {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: meshq-rabbitmq}}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: meshq-rabbitmq}}
      initContainers:
        - name: cookie # Erlang accepts the cookie only from a file that other users cannot read
          image: {{ toJson .Values.rabbitmq.image }}
          command: [sh, -c, "cat /secret/cookie > /var/lib/rabbitmq/.erlang.cookie && chmod 600 /var/lib/rabbitmq/.erlang.cookie"]
          securityContext: {{ toJson .Values.securityContext }}
          resources: {requests: {cpu: 50m, memory: 32Mi}, limits: {memory: 32Mi}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rabbitmq}
            - {name: secret, mountPath: /secret, readOnly: true}
      containers:
        - name: rabbitmq
          image: {{ toJson .Values.rabbitmq.image }}
          command: [rabbitmq-server]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: HOME, value: /var/lib/rabbitmq}
            - {name: RABBITMQ_USE_LONGNAME, value: "true"}
            - {name: RABBITMQ_NODENAME, value: rabbit@$(POD_NAME).meshq-rabbitmq-nodes}
          ports:
            - {name: amqp, containerPort: 5672}
            - {name: management, containerPort: 15672}
            - {name: prometheus, containerPort: 15692}
            - {name: epmd, containerPort: 4369}
            - {name: nodes, containerPort: 25672}
          readinessProbe:
            tcpSocket: {port: amqp}
            timeoutSeconds: 5
          lifecycle: # wait until no quorum depends on this node, then transfer its queue leadership
            preStop: {exec: {command: [sh, -c, "rabbitmq-upgrade await_online_quorum_plus_one -t 300; rabbitmq-upgrade drain -t 60"]}}
          securityContext: {{ toJson .Values.securityContext }}
          resources: {{ toJson .Values.rabbitmq.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rabbitmq}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/rabbitmq/rabbitmq.conf, subPath: rabbitmq.conf}
            - {name: config, mountPath: /etc/rabbitmq/enabled_plugins, subPath: enabled_plugins}
            - {name: config, mountPath: /etc/rabbitmq/conf.d/20-cluster.conf, subPath: cluster.conf}
            - {name: secret, mountPath: /etc/rabbitmq/conf.d/30-user.conf, subPath: default_user.conf}
      volumes:
        - name: config
          configMap: {name: meshq-rabbitmq}
        - name: secret
          secret: {secretName: meshq-rabbitmq}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- if .Values.rabbitmq.storageClassName }}
        storageClassName: {{ .Values.rabbitmq.storageClassName }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.rabbitmq.storage }}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: meshq-rabbitmq
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-rabbitmq, app.kubernetes.io/part-of: meshq}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: meshq-rabbitmq}
{{- if .Values.networkPolicies }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: meshq-rabbitmq
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-rabbitmq, app.kubernetes.io/part-of: meshq}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: meshq-rabbitmq}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: amqp}
        - {port: prometheus}
    - from:
        - podSelector: {}
      ports:
        - {port: management}
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/name: meshq-rabbitmq}}
{{- end }}
{{- end }}
{{- end }}
