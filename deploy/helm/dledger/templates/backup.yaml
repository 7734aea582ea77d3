{{- $backup := .Values.backup }}
{{- if and $backup.schedule (not .Values.restore.snapshots) }}
{{- range $group := include "dledger.groups" . | fromJsonArray }}
{{- $name := print "backup-" $group.name }}
{{- $replica := print $group.name "-" $backup.replica }}
{{- if ge (int $backup.replica) (int $group.replicas) }}
{{- fail (print "backup.replica is invalid: there is no replica " $replica) }}
{{- end }}
---
# The local copy, which each run updates. It holds the history for `restore.until`.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "dledger.metadata" (list $ (print "backup-" $replica) dict) | nindent 2 }}
spec:
  {{- include "dledger.claim" $backup.storage | nindent 2 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "dledger.metadata" (list $ $name dict) | nindent 2 }}
spec:
  schedule: {{ quote $backup.schedule }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: {{ mul $backup.timeoutHours 3600 }}
      template:
        metadata:
          {{- include "dledger.podMetadata" (list $ $name "backup" dict) | nindent 10 }}
        spec:
          {{- include "dledger.podSpec" (list $ $group) | nindent 10 }}
          restartPolicy: Never
          affinity:
            # Only a pod on the replica's node can mount its volume.
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels: {statefulset.kubernetes.io/pod-name: {{ $replica }}}
            # A job that is started by hand must not change the copy while another uploads it.
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - {{ include "dledger.nodesOf" $name | indent 18 | trim }}
          initContainers:
            - name: copy
              {{- include "dledger.container" (list $.Values.image $backup.resources) | nindent 14 }}
              command:
                - sh
                - -ec
                - |
                  dledger backup /backup/groups --cluster=/etc/dledger/dledger.toml \
                    --replica={{ $replica }} >/tmp/report
                  cat /tmp/report
              volumeMounts:
                - {name: data, mountPath: /var/lib/dledger, readOnly: true}
                - {name: backup, mountPath: /backup}
                {{- include "dledger.mounts" . | nindent 16 }}
          containers:
            - name: upload
              {{- include "dledger.restic" (list $ $group.name) | nindent 14 }}
              workingDir: /backup
              command:
                - sh
                - -ec
                - |
                  until=$(sed -n 's/.* acknowledged before \([^ ]*\) .*/\1/p' /tmp/report)
                  restic init 2>&1 | grep -v already || true  # the next step fails without a repository
                  restic unlock  # only the stale locks of killed jobs
                  restic backup groups --host={{ $.Release.Namespace }} --tag="until=${until:?}"
                  restic forget --host={{ $.Release.Namespace }} --keep-within={{ $backup.keepWithin }} --prune
          volumes:
            {{- include "dledger.volumes" $ | nindent 12 }}
            - name: data
              persistentVolumeClaim: {claimName: data-{{ $replica }}}
            - name: backup
              persistentVolumeClaim: {claimName: backup-{{ $replica }}}
{{- end }}
{{- end }}
