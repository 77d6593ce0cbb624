# Runs a job once per night, even if Kubernetes starts it twice or several clusters have this
# CronJob. Replace LOCKKEEPER_IMAGE, JOB_IMAGE and the command after "--". The job's image must
# contain glibc, which Alpine does not.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: nightly
spec:
  # Repeat both values in --schedule and --tz below. A zone other than UTC requires the time zone
  # database (/usr/share/zoneinfo) in the job's image. After a change, store the new values with
  # `lockkeeper once set-schedule`.
  schedule: "0 3 * * *"
  timeZone: UTC
  jobTemplate:
    spec:
      # A retry helps if the servers were unreachable. Exit code 65 means that the run for this
      # scheduled time failed or was interrupted, that the stored schedule differs, or that the pod
      # started nearer to the next time. Retrying would not help.
      backoffLimit: 3
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes: {containerName: job, operator: In, values: [65]}
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            runAsNonRoot: true
            seccompProfile: {type: RuntimeDefault}
          initContainers:
            # Not needed if the job's image contains lockkeeper.
            - name: copy-lockkeeper
              image: LOCKKEEPER_IMAGE
              command: [cp, /usr/bin/lockkeeper, /opt/lockkeeper/lockkeeper]
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: program, mountPath: /opt/lockkeeper}
          containers:
            - name: job
              image: JOB_IMAGE
              # Do not wrap lockkeeper in a shell. As PID 1, it receives SIGTERM and stops the job.
              command: [/opt/lockkeeper/lockkeeper, once, nightly]
              args:
                - --schedule=0 3 * * *
                - --tz=UTC
                - --dialect=kubernetes
                - --wait=1h
                - --truncated-exit-code=0 # No program reads the output of a replay.
                - --
                - /bin/sh
                - -c
                - echo "report for $LOCKKEEPER_SCHEDULED_AT, written by $HOSTNAME"
              env:
                # A file keeps the access token out of the job's environment.
                - {name: LOCKKEEPER_URL, value: "file:/etc/lockkeeper/url"}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: program, mountPath: /opt/lockkeeper, readOnly: true}
                - {name: url, mountPath: /etc/lockkeeper, readOnly: true}
          volumes:
            - name: program
              emptyDir: {}
            - name: url
              secret: {secretName: nightly-lockkeeper, defaultMode: 288} # 0440
