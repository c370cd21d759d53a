{{- $component := dict "root" . "name" "meshq-redis" -}}
{{- if include "meshq.bundlesRedis" . }}
{{- if .Values.password }}
apiVersion: v1
kind: Secret
{{ include "meshq.metadata" $component }}
  annotations: {helm.sh/resource-policy: keep} # the server's volume is kept too
stringData:
  password: {{ toJson .Values.password }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
{{ include "meshq.metadata" $component }}
data:
  redis.conf: {{ toJson (.Files.Get "files/redis.conf") }}
---
apiVersion: v1
kind: Service
{{ include "meshq.metadata" $component }}
spec:
  selector: {app.kubernetes.io/name: meshq-redis}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "meshq.metadata" $component }}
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
      {{- include "meshq.podDefaults" . | nindent 6 }}
      securityContext: {{ toJson .Values.redis.podSecurityContext }}
      initContainers:
        - name: users # sets the admin password from the Secret; the controller and `meshq policy` add the other users
          image: {{ toJson .Values.redis.image }}
          command:
            - sh
            - -c
            - |
              set -eu # otherwise a full disk would make Redis start without users, and so without a password
              touch /data/users.acl
              sed '/^user default /d' /data/users.acl > /data/users.new
              echo "user default on >$(cat /secret/password) ~* &* +@all" >> /data/users.new
              mv /data/users.new /data/users.acl
          securityContext: {{ toJson .Values.securityContext }}
          resources: {requests: {cpu: 50m, memory: 32Mi}, limits: {memory: 32Mi}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret, readOnly: true}
      containers:
        - name: redis
          image: {{ toJson .Values.redis.image }}
          command: [redis-server, /etc/redis/redis.conf, --dir, /data, --aclfile, /data/users.acl, --protected-mode, "yes"]
          args: [--port, "0", --tls-port, "6379", --tls-auth-clients, "no", --tls-cert-file, /tls/tls.crt, --tls-key-file, /tls/tls.key
            {{- range .Values.redis.extraArgs }}, {{ toJson . }}{{ end }}]
          ports:
            - {name: redis, containerPort: 6379}
          readinessProbe:
            # Redis would log a failed handshake for each TCP probe. This one sends no password, and stays in the pod.
            exec: {command: [redis-cli, --tls, --insecure, ping]}
            periodSeconds: 5
            timeoutSeconds: 5
          securityContext: {{ toJson .Values.securityContext }}
          resources: {{ toJson .Values.redis.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/redis, readOnly: true}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: config
          configMap: {name: meshq-redis}
        - name: secret
          secret: {secretName: meshq-redis}
        - name: tls
          secret: {secretName: meshq-tls}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.redis.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.redis.storage }}}}
{{- if .Values.networkPolicies }}
---
{{ include "meshq.networkPolicy" $component }}
  ingress:
    - ports:
        - {port: redis}
{{- end }}
{{- end }}
