# Alert rules for Prometheus. They expect a scrape job named `dledger` with the metrics port of every
# replica; `deploy/prometheus/prometheus.yaml` has one. docs/operations/runbooks.md has a runbook for
# each alert.
groups:
  - name: dledger
    rules:
      - alert: DledgerReplicaDown
        expr: up{job="dledger"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: One more failure may leave its group without a majority. `dledger doctor` says more.

      - alert: DledgerNoLeader
        expr: >-
          sum by (cluster, broker_name) (
            dledger_is_serving * on (instance) group_left (cluster, broker_name) dledger_broker_info
          ) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.broker_name }} has no leader: nothing can be stored there"
          description: The logs of its replicas name those that they cannot reach.

      - alert: DledgerGroupGone
        expr: >-
          group by (cluster, broker_name) (last_over_time(dledger_broker_info[1d]))
          unless group by (cluster, broker_name) (dledger_broker_info)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no replica of {{ $labels.broker_name }} answers"
          description: Its messages can neither be read nor stored.

      - alert: DledgerOftenNewLeaders
        expr: changes(dledger_raft_term[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} elections within 15 minutes"
          description: A replica that stands still for a while, or a bad network. Each one holds sends up.

      - alert: DledgerStalled
        expr: dledger_pending_bytes > 0 and rate(dledger_commit_index[1m]) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: messages wait, and none is committed"
          description: A majority does not write to its disks.

      - alert: DledgerFollowerBehind
        expr: dledger_follower_entries_behind > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.replica }} is {{ $value }} entries behind its leader"
          description: Until it has caught up it does not count for the group's safety.

      - alert: DledgerStandbyDisconnected
        expr: dledger_standby_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the standby {{ $labels.replica }} is not connected to its leader"
          description: It gets no new messages. Check its process and the network between the sites.

      - alert: DledgerStandbyBehind
        expr: dledger_standby_lag_seconds > 30 and max_over_time(dledger_standby_connected[2m]) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the standby {{ $labels.replica }} is {{ $value | humanizeDuration }} behind its leader"
          description: A forced switch to it would lose the messages of that time. Check its disk and the bandwidth between the sites.

      - alert: DledgerStandbyBacklog
        expr: dledger_standby_lag_bytes > 2^30 < +Inf and max_over_time(dledger_standby_connected[2m]) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the standby {{ $labels.replica }} lacks {{ $value | humanize1024 }}B of its leader's log"
          description: A planned switch waits until it has caught up. Check its disk and the bandwidth between the sites.

      - alert: DledgerDiskFull
        expr: dledger_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes: its disk is full"
          description: Make room, or let messages go sooner with store.retention_hours.

      - alert: DledgerTaskFailing
        expr: dledger_failing_tasks > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A background task of {{ $labels.instance }} keeps failing"
          description: "`dledger doctor` names the task and its error."

      - alert: DledgerDamageFound
        expr: >-
          increase(dledger_log_repairs_total[1h]) > 0 or dledger_log_damaged_records > 0
          or sum without (kind) (increase(dledger_state_repairs_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damaged data on its disk"
          description: Repair is automatic. Check the machine's disk and memory.

      - alert: DledgerDiskFilling
        expr: >-
          predict_linear(dledger_disk_free_bytes[3h], 24 * 3600) < 0
          and dledger_disk_free_bytes < 2 * dledger_log_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} will be full within a day"
          description: Retention frees space only when messages are old enough, or nothing else is left.

      - alert: DledgerSlowSends
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(dledger_send_seconds_bucket[5m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: one send in a hundred takes {{ $value | humanizeDuration }}"
          description: Look at the disks of its group first; each send waits for a majority of them.

      - alert: DledgerConsumersFallBehind
        expr: >-
          dledger_consumer_lag_messages > 10000
          and deriv(dledger_consumer_lag_messages[15m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} is {{ $value }} messages behind on {{ $labels.topic }}, and falls back"
          description: "`dledger consumer progress --group {{ $labels.group }}` shows each queue."

      - alert: DledgerUnconsumedNearRetention
        expr: >-
          (
            dledger_topic_retention_seconds - on (instance, topic) group_right ()
            dledger_consumer_oldest_unconsumed_seconds
          ) < dledger_consumer_oldest_unconsumed_seconds
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.group }} will lose unconsumed messages of {{ $labels.topic }} in {{ $value | humanizeDuration }}"
          description: "Let it catch up, or run `dledger topic update {{ $labels.topic }} --keep-until-consumed`."

      - alert: DledgerBacklogRefusesSends
        expr: increase(dledger_backlog_refusals_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.topic }} refuses sends because of its backlog"
          description: "`dledger doctor` names the limit and the slowest consumer group."

      - alert: DledgerDedupIdsNearLimit
        expr: dledger_dedup_ids > 0.7 * dledger_dedup_ids_max
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will soon refuse sends with new deduplication ids"
          description: "Shorten the topics' windows, or raise limits.dedup_ids_max."

      - alert: DledgerUnreadDeleted
        expr: increase(dledger_unread_deleted_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "messages of {{ $labels.topic }} were deleted before {{ $labels.group }} had read them"
          description: They were older than their topic's retention, or a disk was nearly full. The log says which.

      - alert: DledgerLagOmitted
        expr: dledger_metrics_omitted{kind="groups"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} consumer groups of team '{{ $labels.team }}' lack lag metrics"
          description: "No alert about their lag can fire. Delete unused consumer groups."

      - alert: DledgerOldestUnconsumed
        expr: dledger_consumer_oldest_unconsumed_seconds > 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} has not consumed a message of {{ $labels.topic }} for {{ $value | humanizeDuration }}"
          description: "`dledger consumer progress --group {{ $labels.group }}` shows each queue."

      - alert: DledgerJobsFailing
        expr: >-
          sum by (group) (increase(dledger_attempts_total{outcome!="succeeded"}[5m]))
          / (sum by (group) (increase(dledger_attempts_total[5m])) >= 5) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the attempts of {{ $labels.group }} fail"
          description: "`dledger job list --group {{ $labels.group }}` shows the errors."

      # A replay can hide new dead letters from the gauge. The counter lacks those that a consumer
      # sends to the dead-letter topic itself.
      - alert: DledgerDeadLetters
        expr: >-
          sum without (outcome) (increase(dledger_attempts_total{outcome="dead"}[15m])) > 0
          or delta(dledger_waiting_dead_letters[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} has given up {{ $value }} messages"
          description: "`dledger dlq show {{ $labels.group }}` shows them, `dledger dlq replay` sends them again."

      - alert: DledgerTransactionOpen
        expr: dledger_oldest_open_transaction_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had an open transaction for {{ $value | humanizeDuration }}"
          description: No producer reports its outcome, so it will be abandoned. `dledger message waiting` lists it.

      - alert: DledgerTransactionsAbandoned
        expr: increase(dledger_abandoned_transactions_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has abandoned transactions whose outcome no producer reported"
          description: Their messages are in TRANS_CHECK_MAX_TIME_TOPIC until the retention ends. Send those again whose transaction committed.

      - alert: DledgerCertificateEnds
        expr: dledger_certificate_days_left < 21
        labels: {severity: warning}
        annotations:
          summary: "a certificate of {{ $labels.instance }} ends in {{ $value }} days"
          description: Nobody can connect after that. Renew it with `dledger cert create --dir` and the folder of its authority.

      - alert: DledgerNameserverCertificateEnds
        expr: min by (nameserver) (dledger_nameserver_certificate_days_left) < 21
        labels: {severity: warning}
        annotations:
          summary: "a certificate of the nameserver {{ $labels.nameserver }} ends in {{ $value }} days"
          description: Nobody can connect after that. Renew it with `dledger cert create --dir` and the folder of its authority.

      - alert: DledgerClocksApart
        expr: abs(dledger_clock_ahead_seconds) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.replica }} is {{ $value }} s ahead of its leader's"
          description: Delayed messages may be late or early after a change of leader. Run chrony.

      - alert: DledgerNameserverLost
        expr: dledger_nameserver_registered == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot register with the nameserver {{ $labels.nameserver }}"
          description: Clients that ask that one may not find it.

      - alert: DledgerLittleMemory
        expr: dledger_host_memory_available_bytes < 0.05 * dledger_host_memory_bytes
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has little memory left"
          description: The host, the container or the service is near its memory limit, so Linux may kill this replica. dledger_memory_bytes shows the replica's own use.

  # These expect one scrape job for the relays of each outbox.
  - name: dledger-outbox
    rules:
      # Only a relay measures the table. A job is known to have relays if its name says so, or if
      # it had one in the last day.
      - alert: DledgerOutboxWithoutRelay
        expr: >-
          group by (job) (up{job=~"dledger-outbox.*"} or last_over_time(dledger_outbox_sent_rows_total[1d]))
          unless group by (job) (dledger_outbox_waiting_rows)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "no relay of {{ $labels.job }} reads its outbox"
          description: None runs, or none reaches the database. `dledger outbox list` counts the rows that wait.

      - alert: DledgerOutboxDelayed
        expr: max by (job) (dledger_outbox_oldest_row_age_seconds) > 300
        labels: {severity: warning}
        annotations:
          summary: "a row in the outbox of {{ $labels.job }} has waited for {{ $value | humanizeDuration }}"
          description: "`dledger outbox list` shows the rows that have failed, with their errors."
