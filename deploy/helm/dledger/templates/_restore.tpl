{{/*
The containers and volumes of a replica's pod during a restore. Arguments: root, broker group.

The pod runs no broker, for two reasons: all replicas must be restored before one starts, and a
replica that loses its volume later must not return with the backup's data under its old identity.
*/}}
{{- define "dledger.restore" -}}
{{- $root := index . 0 }}{{ $group := index . 1 }}{{ $restore := $root.Values.restore }}
{{- $snapshot := get $restore.snapshots $group.name | required (print "restore.snapshots lacks " $group.name) -}}
terminationGracePeriodSeconds: 1
initContainers:
  - name: download
    {{- include "dledger.restic" (list $root $group.name) | nindent 4 }}
    command: [restic, restore, {{ quote $snapshot }}, --no-lock, --target=/backup]
  - name: restore
    {{- include "dledger.container" (list $root.Values.image $group.resources) | nindent 4 }}
    command:
      - sh
      - -ec
      - |
        # A pod that restarts keeps a finished restore, unless a broker has run on it.
        marker=$POD_NAME/restored
        if [ "$(cat "$marker" 2>/dev/null)" = "$SNAPSHOT $UNTIL" ] && ! [ -e "$POD_NAME/state" ]; then
          exit
        fi
        dledger restore /backup/groups --cluster=/etc/dledger/dledger.toml --replica="$POD_NAME" \
          ${UNTIL:+--until="$UNTIL"}{{ if $restore.ignoreClockErrors }} --ignore-clock-errors{{ end }}
        echo "$SNAPSHOT $UNTIL" >"$marker"
    workingDir: /var/lib/dledger
    env:
      {{- include "dledger.env" $group | nindent 6 }}
      - {name: SNAPSHOT, value: {{ quote $snapshot }}}
      - {name: UNTIL, value: {{ quote $restore.until }}}
    volumeMounts:
      - {name: data, mountPath: /var/lib/dledger}
      - {name: backup, mountPath: /backup}
      {{- include "dledger.mounts" . | nindent 6 }}
containers:
  - name: restored
    {{- include "dledger.container" (list $root.Values.image $group.resources) | nindent 4 }}
    command: [sleep, infinity]
volumes:
  {{- include "dledger.volumes" $root | nindent 2 }}
  - name: backup
    ephemeral:
      volumeClaimTemplate:
        spec:
          {{- include "dledger.claim" $root.Values.backup.storage | nindent 10 }}
{{- end }}
