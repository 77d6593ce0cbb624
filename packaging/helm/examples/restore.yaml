# Restores the file "backup" of the Secret lockkeeper-backup to a new volume for pod lockkeeper-0.
# Replace LOCKKEEPER_IMAGE, and use the chart's volume size and storage class. CLUSTER_ID stands for
# the ID of the old cluster.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-lockkeeper-0
  labels:
    app.kubernetes.io/name: lockkeeper
    app.kubernetes.io/instance: lockkeeper
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 8Gi}
---
apiVersion: v1
kind: Pod
metadata:
  name: lockkeeper-restore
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
  containers:
    - name: restore
      image: LOCKKEEPER_IMAGE
      # Add --longest-lease to shorten the restore grace period, which is 1 day by default.
      args:
        - cluster
        - restore
        - /backup/backup
        - --data-dir=/var/lib/lockkeeper/data
        - --retire=CLUSTER_ID
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/lockkeeper}
        - {name: backup, mountPath: /backup, readOnly: true}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-lockkeeper-0}
    # A Secret holds at most 1 MiB. Mount a larger backup from another volume.
    - name: backup
      secret: {secretName: lockkeeper-backup}
