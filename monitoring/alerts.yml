# Prometheus alerting rules for Lockkeeper. Add this file to `rule_files`.
#
# The rules assume one scrape job per cluster and a scrape interval of at most 1 minute. Every
# server reports the metrics with cluster scope, so the rules take their maximum. Rules about locks
# ignore a server that has not been ready for 2 minutes, because its state is out of date.
groups:
  - name: lockkeeper-cluster
    rules:
      # The one-day range identifies the cluster's job even if no server responds to scrapes.
      - alert: LockkeeperNoQuorum
        expr: |
          max by (job) (max_over_time(lockkeeper_ready[1d]))
            and on (job) up
            unless on (job) lockkeeper_ready == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No Lockkeeper server is ready
          description: >-
            The cluster has no quorum, or Prometheus cannot scrape it. Without a quorum, clients
            cannot acquire locks, and holders stop their jobs before their sessions expire. Run
            `lockkeeper explain`, and check /readyz on each server.

      - alert: LockkeeperDiskFull
        expr: max by (job) (lockkeeper_disk_full) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A server's disk is nearly full
          description: >-
            New locks are rejected unless a majority of the voters has space.
            Free space on the server with the lowest
            lockkeeper_log_disk_free_bytes, then confirm the recovery with `lockkeeper explain`.

      - alert: LockkeeperWritesStalled
        expr: max by (job) (lockkeeper_write_stall_seconds) >= 30
        labels: {severity: critical}
        annotations:
          summary: A server cannot write its log, or the leader cannot commit
          description: >-
            Run `lockkeeper explain` on the server with the highest lockkeeper_write_stall_seconds,
            and check its disk and network. Do not restart the leader while most disks are stalled.

      - alert: LockkeeperServerUnreachable
        expr: |
          max by (job) (
            (lockkeeper_raft_voters - lockkeeper_raft_voters_reached)
              and lockkeeper_raft_is_leader == 1
          ) > 0
            or max by (job) (lockkeeper_problems{cause="server_down"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader cannot reach {{ $value }} of the servers
          description: >-
            The cluster still has a quorum, but tolerates fewer failures. Run
            `lockkeeper cluster status` to find the unreachable servers.

      - alert: LockkeeperServerUnfit
        expr: max by (job) (lockkeeper_problems{cause="server_unfit"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A server is running but unfit
          description: >-
            The cluster tolerates fewer failures. Run `lockkeeper explain` to find the server and
            the cause.

      - alert: LockkeeperSlowDisk
        expr: lockkeeper_problems{cause="slow_disk"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Each log write on {{ $labels.instance }} takes 500 ms or more
          description: >-
            Grants wait for the disks of a majority. Run `lockkeeper explain` to see which disks
            are slow, and check their I/O limits.

      - alert: LockkeeperClockSkew
        expr: max by (job) (lockkeeper_problems{cause="clock_skew"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A server's clock differs from the others
          description: >-
            Scheduled jobs fail if a majority of the clocks is wrong. Run `lockkeeper explain` to
            find the server, and check its time synchronization.

      - alert: LockkeeperCertificateExpired
        expr: lockkeeper_problems{cause="certificate_expired"} > 0
        labels: {severity: critical}
        annotations:
          summary: The certificate of server {{ $labels.instance }} has expired
          description: >-
            New TLS connections to this server fail. Replace the certificate's file. The server
            loads it without a restart.

      - alert: LockkeeperCertificateExpiring
        expr: lockkeeper_problems{cause="certificate_expiring"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A certificate of server {{ $labels.instance }} needs renewal
          description: >-
            Run `lockkeeper explain` to see which certificate it is, and replace its file.

      - alert: LockkeeperNoMemberList
        expr: lockkeeper_problems{cause="no_member_list"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Server 1 ({{ $labels.instance }}) has no member list
          description: >-
            If it loses its disk while the other servers cannot reach it, it starts a second
            cluster. `lockkeeper explain` prints the value for its `cluster` setting.

      - alert: LockkeeperRestoreGrace
        expr: max by (job) (lockkeeper_problems{cause="restore_grace"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The cluster grants no locks after a restore
          description: >-
            Wait, or run `lockkeeper cluster end-silence` once no old client is running.

      - alert: LockkeeperAnalysisPartial
        expr: |
          min by (job) (lockkeeper_problems_partial) == 1
            or min by (job) (lockkeeper_job_metrics_stale and lockkeeper_ready == 1) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: No server can examine all locks and jobs
          description: >-
            Other alerts may be missing, because too many locks have waiters or too many jobs have
            problems. Run `lockkeeper explain`, and resolve the problems that it lists.

      - alert: LockkeeperFrequentLeaderChanges
        expr: max by (job) (increase(lockkeeper_raft_leader_changes_total[1h])) > 3
        labels: {severity: warning}
        annotations:
          summary: The leader changed more than 3 times in the last hour
          description: >-
            Requests wait during each election. Check lockkeeper_peer_rtt_seconds for network delays
            and lockkeeper_raft_commit_seconds for slow disks.

      - alert: LockkeeperKeySpaceFilling
        expr: max by (job) (lockkeeper_key_space_filling + lockkeeper_key_space_full) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: At least 80% of the etcd key space is used
          description: >-
            When the key space is full, puts and new etcd locks fail. Run `etcdctl compact`, or set
            etcd_retention.

      - alert: LockkeeperOnceStoreFilling
        expr: max by (job) (lockkeeper_once_bytes / lockkeeper_once_bytes_max) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: At least 80% of the run-once store is used
          description: >-
            When the store is full, jobs with new keys are rejected. Raise the limit with
            `lockkeeper cluster once-limit`, or shorten the retention of new keys.

      - alert: LockkeeperConsulStoreFilling
        expr: max by (job) (lockkeeper_consul_bytes / lockkeeper_consul_bytes_max) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: At least 80% of the Consul store is used
          description: >-
            When the store is full, new Consul keys and locks are rejected. Delete keys that are not
            needed.

      - alert: LockkeeperHistoryDropped
        expr: increase(lockkeeper_history_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Server {{ $labels.instance }} dropped history records
          description: >-
            The history queue was full, or a write failed. Locks are not affected, but
            `lockkeeper history` is incomplete on this server. Check its log and its disk.

      - alert: LockkeeperAccessRefused
        expr: sum by (job) (increase(lockkeeper_access_refused_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: A client was denied access in the last 15 minutes
          description: >-
            A job that is denied from its first call has no record, so no other alert reports it.
            Search the servers' logs for "request denied", then correct the client's access token
            or add a rule with `lockkeeper access allow`.

      # Only the server that sent a backup knows of it, and only until it restarts, so the rule
      # searches earlier samples. The offset gives a new cluster time for its first backup.
      - alert: LockkeeperBackupOld
        expr: |
          time() - max by (job) (max_over_time(lockkeeper_last_backup_timestamp_seconds[25h]))
              > 25 * 3600
            and on (job) max_over_time(lockkeeper_last_backup_timestamp_seconds[3d] offset 25h)
            and on (job) up
        labels: {severity: warning}
        annotations:
          summary: No backup was taken in the last 25 hours
          description: >-
            After a restore, every job that may have run since the backup must be checked. Find out
            why the scheduled backup fails, and take one with `lockkeeper cluster snapshot FILE`.

  - name: lockkeeper-locks
    rules:
      - alert: LockkeeperDeadlock
        expr: |
          max by (job) (
            lockkeeper_problems{cause="deadlock"}
              and on (job, instance) max_over_time(lockkeeper_ready[2m]) == 1
          ) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Jobs are deadlocked
          description: >-
            Each job in a cycle waits for a lock that the next one holds. Run `lockkeeper explain`
            to see the cycle, then stop one of the jobs.

      - alert: LockkeeperLongHold
        expr: |
          max by (job) (
            lockkeeper_problems{cause="long_hold"}
              and on (job, instance) max_over_time(lockkeeper_ready[2m]) == 1
          ) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Jobs are waiting for a lock that has been held for unusually long
          description: >-
            Run `lockkeeper explain` to find the holder, and `lockkeeper history NAME` to compare
            earlier holds. If long holds are normal for this lock, add its prefix to the
            long_holds_expected setting.

      - alert: LockkeeperLongWait
        expr: |
          max by (job) (
            lockkeeper_problems{cause="long_wait"}
              and on (job, instance) max_over_time(lockkeeper_ready[2m]) == 1
          ) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A request has waited more than 30 minutes for a lock
          description: >-
            Run `lockkeeper explain` to find the lock. If long waits are normal for it, such as for
            standby processes, add its prefix to the long_holds_expected setting.

      # increase() is unsuitable here. It misses a series whose first value is 1, and a restarted
      # server counts the losses that it missed as it catches up. The rule therefore compares
      # each counter with its value 1 minute earlier, on servers that were ready at that time and
      # have not restarted since. The subquery keeps the alert firing for 10 minutes.
      - alert: LockkeeperLockLost
        expr: |
          max_over_time(
            max by (job, class, reason) (
              (
                lockkeeper_lost_total{reason!="closed"}
                  - (lockkeeper_lost_total offset 1m or lockkeeper_lost_total * 0)
              )
                and on (job, instance) lockkeeper_ready offset 1m == 1
                unless on (job, instance) resets(lockkeeper_log_fsyncs_total[3m]) > 0
            )[10m:10s]
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: A holder lost a lock of class {{ $labels.class }} ({{ $labels.reason }})
          description: >-
            The holder's job may not have finished. Run `lockkeeper history --since 15m` to find the
            lock and its holder.

      - alert: LockkeeperLateRenewals
        expr: |
          histogram_quantile(
            0.01, sum by (job, le) (rate(lockkeeper_lease_margin_ratio_bucket[10m]))
          ) < 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Sessions are close to expiring when clients renew them
          description: >-
            More than 1% of renewals arrive with less than 20% of the TTL left. Look for client
            pauses and network delays, or raise the TTL. `lockkeeper history` shows whether holders
            have lost locks.

      # The counter detects short collisions, and the gauge detects those that continue.
      - alert: LockkeeperNameCollision
        expr: |
          max by (job) (
            (
              increase(lockkeeper_name_collisions_total[10m]) > 0
                or lockkeeper_problems{cause="name_collision"}
            )
              and on (job, instance) max_over_time(lockkeeper_ready[2m]) == 1
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: One lock name was held through two protocols at the same time
          description: >-
            Locks of different protocols do not exclude each other, so both jobs ran. Find the lock
            with `lockkeeper explain`, or with `lockkeeper history --since 15m` if it has been
            released. Use one protocol for all of its clients.

  # A recurring job is named in the label `key`. One-time keys share an alert for each `prefix`.
  # A time that a pause has skipped is no problem, so no rule needs to exclude paused jobs.
  #
  # Only servers with a current scan of the jobs count. While there is none, such as during an
  # election or a restart, each rule repeats its own alerts, because nothing has repaired the jobs.
  - name: lockkeeper-once
    rules:
      - alert: LockkeeperRunInterrupted
        expr: |
          max by (job, key, prefix) (
            lockkeeper_job_problems{cause="interrupted"}
              and on (job, instance)
                (lockkeeper_ready == 1 unless lockkeeper_job_metrics_stale == 1)
            or ALERTS{alertname="LockkeeperRunInterrupted"} and on (job) up
              unless on (job) (lockkeeper_ready == 1 unless lockkeeper_job_metrics_stale == 1)
          ) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.prefix }}A one-time key under {{ . }}{{ else }}{{
            or $labels.key "A recurring job" }}{{ end }} failed or was interrupted
          description: >-
            Run `lockkeeper once show KEY` to see how the run ended, and `lockkeeper once check KEY`
            for the commands that repair it. `lockkeeper once ls --interrupted PREFIX` lists the
            one-time keys. After a restore, this alert also names jobs whose state is unknown, which
            may have completed.

      - alert: LockkeeperRunOverdue
        expr: |
          max by (job, key, prefix) (
            lockkeeper_job_problems{cause="overdue"}
              and on (job, instance)
                (lockkeeper_ready == 1 unless lockkeeper_job_metrics_stale == 1)
            or ALERTS{alertname="LockkeeperRunOverdue"} and on (job) up
              unless on (job) (lockkeeper_ready == 1 unless lockkeeper_job_metrics_stale == 1)
          ) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.key "A recurring job" }} has no recorded start for a due run'
          description: >-
            Run `lockkeeper explain KEY`, and check the scheduler that starts the job. If the job is
            no longer needed, delete its record with `lockkeeper once forget`. After a restore, the
            job may have run without a record, so check its own logs before you repeat it.
            This alert also names a job that cannot run, because its last run is in the future.

      - alert: LockkeeperRunTooLong
        expr: |
          max by (job, key, prefix) (
            lockkeeper_job_problems{cause="long_run"}
              and on (job, instance)
                (lockkeeper_ready == 1 unless lockkeeper_job_metrics_stale == 1)
            or ALERTS{alertname="LockkeeperRunTooLong"} and on (job) up
              unless on (job) (lockkeeper_ready == 1 unless lockkeeper_job_metrics_stale == 1)
          ) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.prefix }}A one-time key under {{ . }}{{ else }}{{
            or $labels.key "A recurring job" }}{{ end }} is running far longer than usual
          description: >-
            Run `lockkeeper explain` to find its host, and check whether it is stuck. If such runs
            are normal, add the key to the long_holds_expected setting.

      - alert: LockkeeperRunUnrepaired
        expr: |
          max by (job, key, prefix) (
            lockkeeper_job_problems{cause="unrepaired"}
              and on (job, instance)
                (lockkeeper_ready == 1 unless lockkeeper_job_metrics_stale == 1)
            or ALERTS{alertname="LockkeeperRunUnrepaired"} and on (job) up
              unless on (job) (lockkeeper_ready == 1 unless lockkeeper_job_metrics_stale == 1)
          ) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.key "A recurring job" }} has earlier runs that never completed'
          description: >-
            Run `lockkeeper once check KEY`, and retry each listed time or mark it as completed.
            If a later success makes up for earlier times, call the job with --self-repairing.
            To skip future times without an alert, use `lockkeeper once pause`.

      - alert: LockkeeperOnceNeedsTrust
        expr: |
          max by (job) (
            lockkeeper_once_needs_trust
              and on (job, instance) max_over_time(lockkeeper_ready[2m]) == 1
          ) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: New run-once keys are rejected after a restore
          description: >-
            Check which jobs ran since the backup, then run `lockkeeper once trust`. Until then,
            calls with new keys exit with code 65.
