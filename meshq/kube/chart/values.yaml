# The values of `helm install meshq` and `meshq install`, with their defaults. values.schema.json has the allowed forms.

# The mesh's name, which must match the one in the services' Secrets.
mesh: default

# --- the servers of the mesh ------------------------------------------------------------------------------------------------

# RabbitMQ and Redis, as pods of this namespace reach them: amqp://user:password@rabbitmq.infra/default and
# redis://user:password@redis.infra. "" if `secret` names them, or if the chart runs them (see the end of this file).
brokerUrl: ""
registryUrl: ""
# RabbitMQ's management API. "": port 15672 of the broker's first host.
managementUrl: ""
# The operators' token: without one the control API refuses calls and changes. Use `openssl rand -hex 32`.
apiToken: ""
# The secret from which the passwords of `meshq policy` and the tokens of containers without a sidecar are derived.
# "": no such container can register.
controlSecret: ""
# The name of a Secret in this namespace that has all of the above instead, as MESHQ_MESH, MESHQ_BROKER_URL,
# MESHQ_REGISTRY_URL, MESHQ_MANAGEMENT_URL, MESHQ_API_TOKEN and MESHQ_CONTROL_SECRET. `meshq policy render` makes one
# that is called meshq-control, for a management API on port 15672.
secret: ""
# The name of a Secret whose ca.crt signed the certificates of RabbitMQ and Redis, if no public
# authority did. Sidecars need it too, as MESHQ_TLS_CA.
caSecret: ""

# --- what runs --------------------------------------------------------------------------------------------------------------

# The image of the three programs below.
image: meshq:0.1.0
# The image of the sidecars that the webhook puts into pods.
sidecarImage: meshq-sidecar:0.1.0
# Secrets for the registry of these images: [{name: registry}]. Pods with a sidecar need their own.
imagePullSecrets: []

# `meshq control`: the control API, which the command line asks. It also marks vanished instances as `down`.
control:
  # Two, so that one stays up while a node is drained.
  replicas: 2
  # More environment variables: [{name: MESHQ_LOG_LEVEL, value: debug}]
  env: []
  # No limit for the CPU: it slows answers down long before the node is busy.
  resources: {requests: {cpu: 50m, memory: 96Mi}, limits: {memory: 512Mi}}

# `meshq signals`: how many replicas each service needs, for KEDA, an HPA or direct scaling.
signals:
  enabled: true
  replicas: 2
  env: []
  # Whether it may ask Kubernetes: for the direct mode (MESHQ_SIGNALS_DIRECT) and for external metrics. `meshq scale manifest` prints
  # the rights that it needs for them.
  serviceAccountToken: false
  resources: {requests: {cpu: 50m, memory: 128Mi}, limits: {memory: 512Mi}}

# `meshq webhook`: puts a sidecar into pods with the label meshq.io/inject=enabled, and into all pods of namespaces with that label.
webhook:
  enabled: true
  replicas: 2
  env: []
  # For new pods while no replica answers. Fail: the pod is created later, because it is useless without a sidecar.
  # Ignore: it starts without one. Pods without the label are never held up.
  failurePolicy: Fail
  # Seconds after which the webhook counts as not answering; it takes milliseconds.
  timeoutSeconds: 5
  # For Kubernetes before 1.29: the sidecar is a container like others.
  classic: false
  # Better, where there is cert-manager: it makes the certificate. Otherwise the webhook makes and renews its own, and needs the right to
  # change its registration (SECURITY.md).
  certManager: false
  resources: {requests: {cpu: 50m, memory: 192Mi}, limits: {memory: 512Mi}}

# `meshq gateway`: lets requests from outside reach services (docs/gateway-kubernetes.md). `meshq policy` makes its user and its Secret,
# for a service `gateway` with the namespace of meshq: {calls: [orders], namespace: meshq}.
gateway:
  enabled: false
  replicas: 2
  env: []
  # The text of gateway.yaml. Clients reach its port 8080 as port 80, and its port 8443 as port 443.
  config: ""
  # Whether listeners and routes are objects of Kubernetes: Gateway, HTTPRoute and Ingress. `config` then has only the other keys, or nothing.
  # The gateway gets the right to read every Secret of the cluster.
  kubernetes: false
  # Whether each Gateway then has an address of its own. The gateway gets the right to make, change and delete Services beside it.
  servicePerGateway: false
  # Annotation keys that the gateway takes for access restrictions, but that are harmless, such as ["example.com/*"].
  ignoredAnnotations: []
  # The name of a Secret with a certificate for listeners: {cert: /etc/meshq-tls/tls.crt, key: /etc/meshq-tls/tls.key}
  tlsSecret: ""
  # LoadBalancer, NodePort, or ClusterIP behind a load balancer of your own.
  serviceType: LoadBalancer
  resources: {requests: {cpu: 100m, memory: 192Mi}, limits: {memory: 512Mi}}

# Let others reach only the ports that are meant for them. Who else may reach what is up to `meshq policy`.
networkPolicies: true

# --- where and how it runs --------------------------------------------------------------------------------------------------

# The node selector and the tolerations of all pods.
nodeSelector: {}
tolerations: []
# The security contexts of pods and containers.
# On OpenShift leave runAsUser, runAsGroup and fsGroup out: {runAsUser: null, ...}.
podSecurityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}

# --- servers that are brought along -----------------------------------------------------------------------------------------

# For clusters without RabbitMQ or Redis. Both keep their data when meshq is uninstalled. Services reach them as
# amqp://meshq-rabbitmq.meshq and redis://meshq-redis.meshq (the part after the dot is the namespace).

# The password of their administrator, who is called meshq-control on RabbitMQ: at least 16 letters or digits, such
# as from `openssl rand -hex 16`. Keep it: RabbitMQ reads it at its first start only.
password: ""

# Three nodes of RabbitMQ, in the place of `brokerUrl`.
rabbitmq:
  create: false
  # Whether RabbitMQ's cluster operator is installed and shall run them. Do not change it later: the queues would not move along.
  operator: false
  image: rabbitmq:4-management
  # The disk of each node. The class "" is the cluster's default.
  storage: 20Gi
  storageClassName: ""
  # Leave the memory's request and limit the same: RabbitMQ stops publishers at a share of the limit.
  resources: {requests: {cpu: 500m, memory: 2Gi}, limits: {memory: 2Gi}}

# One Redis, with its data on disk, in place of `registryUrl`. No call waits for it while it is down.
redis:
  create: false
  image: redis:8
  storage: 2Gi
  storageClassName: ""
  resources: {requests: {cpu: 100m, memory: 768Mi}, limits: {memory: 768Mi}}
