apiVersion: meshq.io/v1alpha1
kind: MeshService
metadata:
  name: scheduler
spec:
  access: {calls: [reports]}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: daily-report
spec:
  schedule: "0 6 * * *"
  timeZone: Etc/UTC
  startingDeadlineSeconds: 3600
  jobTemplate:
    spec:
      # The two deadlines keep all attempts of a run well within the 24 hours for which its key is stored.
      activeDeadlineSeconds: 3600
      backoffLimit: 20
      template:
        metadata:
          annotations:
            # Do not add meshq.io/spool-dir: a spooled job would be lost with the pod.
            meshq.io/service: scheduler
        spec:
          restartPolicy: Never
          securityContext: {runAsNonRoot: true, runAsUser: 65532, seccompProfile: {type: RuntimeDefault}}
          containers:
            - name: send
              image: curlimages/curl:8.16.0
              env:
                - name: JOB_NAME    # the same in every pod of one scheduled run
                  valueFrom:
                    fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}
              command:
                - curl
                - http://localhost:3600/v1/call/reports/daily
                - --fail-with-body
                - --no-progress-meter
                - --header
                - "Prefer: respond-async"
                - --header
                - "Idempotency-Key: $(JOB_NAME)"
                - --json
                - '{"run": "$(JOB_NAME)"}'
              resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
              securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
