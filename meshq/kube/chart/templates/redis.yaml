{{- if .Values.redis.create }}
apiVersion: v1
kind: Secret
metadata:
  name: meshq-redis
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-redis, app.kubernetes.io/part-of: meshq}
stringData:
  password: {{ toJson .Values.password }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshq-redis
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-redis, app.kubernetes.io/part-of: meshq}
data:
  redis.conf: {{ toJson (.Files.Get "files/redis.conf") }}
---
apiVersion: v1
kind: Service
metadata:
  name: meshq-redis
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-redis, app.kubernetes.io/part-of: meshq}
spec:
  selector: {app.kubernetes.io/name: meshq-redis}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: meshq-redis
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-redis, app.kubernetes.io/part-of: meshq}
spec:
  replicas: 1
  serviceName: meshq-redis
  selector:
    matchLabels: {app.kubernetes.io/name: meshq-redis}
  template:
    metadata:
      labels: {app.kubernetes.io/name: meshq-redis, app.kubernetes.io/part-of: meshq}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      # The image's user.
      securityContext: {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      initContainers:
        - name: users # sets the admin password from the Secret; `meshq policy apply` adds the service users
          image: {{ toJson .Values.redis.image }}
          command:
            - sh
            - -c
            - |
              set -eu # otherwise a full disk would make Redis start without users, and so without a password
              touch /data/users.acl
              sed '/^user default /d' /data/users.acl > /data/users.new
              echo "user default on >$PASSWORD ~* &* +@all" >> /data/users.new
              mv /data/users.new /data/users.acl
          env:
            - name: PASSWORD
              valueFrom: {secretKeyRef: {name: meshq-redis, key: password}}
          securityContext: {{ toJson .Values.securityContext }}
          resources: {requests: {cpu: 50m, memory: 32Mi}, limits: {memory: 32Mi}}
          volumeMounts:
            - {name: data, mountPath: /data}
      containers:
        - name: redis
          image: {{ toJson .Values.redis.image }}
          command: [redis-server, /etc/redis/redis.conf, --dir, /data, --aclfile, /data/users.acl, --protected-mode, "yes"]
          ports:
            - {name: redis, containerPort: 6379}
          readinessProbe:
            tcpSocket: {port: redis}
          securityContext: {{ toJson .Values.securityContext }}
          resources: {{ toJson .Values.redis.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/redis, readOnly: true}
      volumes:
        - name: config
          configMap: {name: meshq-redis}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- if .Values.redis.storageClassName }}
        storageClassName: {{ .Values.redis.storageClassName }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.redis.storage }}}}
{{- if .Values.networkPolicies }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: meshq-redis
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: meshq-redis, app.kubernetes.io/part-of: meshq}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: meshq-redis}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: redis}
{{- end }}
{{- end }}
