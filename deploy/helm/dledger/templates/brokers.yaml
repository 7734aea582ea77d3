{{- $ports := dict "remoting" 10911 "raft" 10912 "metrics" 10913 "grpc" 8081 }}
{{- $scheme := eq .Values.security.stage "enforcing" | ternary "HTTPS" "HTTP" }}
{{- range $group := include "dledger.groups" . | fromJsonArray }}
---
{{- if $.Values.restore.snapshots }}
{{ include "dledger.servers" (list $ $group "restore" $ports) }}
      {{- include "dledger.restore" (list $ $group) | nindent 6 }}
{{- else }}
{{- if and (eq $scheme "HTTP") (not $.Values.monitoring.enabled) }}
{{- $_ := set $group "podAnnotations" (merge ($group.podAnnotations | default dict) (dict "prometheus.io/scrape" "true" "prometheus.io/port" "10913")) }}
{{- end }}
{{ include "dledger.servers" (list $ $group "broker" $ports) }}
      terminationGracePeriodSeconds: 60
      containers:
        - name: broker
          {{- include "dledger.container" (list $.Values.image $group.resources) | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              trap exit TERM
              while [ -e /paused/{{ $group.name }} ]; do
                [ -e /tmp/paused ] || echo "waiting until the ConfigMap paused is deleted" | tee /tmp/paused
                sleep 1
              done
              rm -f /tmp/paused
              # Each value in the ConfigMap `rebuild` rebuilds this volume once.
              marker=/var/lib/dledger/rebuilt
              if request=$(cksum "/rebuild/$POD_NAME" 2>/dev/null) && ! grep -qsxF "$request" $marker; then
                echo "the ConfigMap rebuild lists $POD_NAME; delete it to start without a rebuild"
                dledger replica rebuild "$POD_NAME" --cluster=/etc/dledger/dledger.toml --prepare
                echo "$request" >$marker
              fi
              exec dledger broker start --cluster=/etc/dledger/dledger.toml --replica="$POD_NAME"
          env:
            {{- include "dledger.env" $group | nindent 12 }}
          ports:
            {{- range $name, $port := $ports }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
          # This allows 12 hours: an upgrade or a restore rebuilds the index of the whole log.
          startupProbe:
            httpGet: {path: /live, port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 8640
          livenessProbe:
            httpGet: {path: /live, port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A replica is ready when it votes and has caught up. Evictions wait for that.
          readinessProbe:
            httpGet: {path: /ready, port: metrics, scheme: {{ $scheme }}}
            initialDelaySeconds: {{ $.Values.warmUpSeconds }}
            periodSeconds: 5
            timeoutSeconds: 3
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - exec dledger group transfer-leader {{ $group.name }} --from "$POD_NAME"
          volumeMounts:
            - {name: data, mountPath: /var/lib/dledger}
            - {name: paused, mountPath: /paused, readOnly: true}
            - {name: rebuild, mountPath: /rebuild, readOnly: true}
            {{- include "dledger.mounts" . | nindent 12 }}
      volumes:
        {{- include "dledger.volumes" $ | nindent 8 }}
        - name: paused
          configMap: {name: paused, optional: true}
        - name: rebuild
          configMap: {name: rebuild, optional: true}
{{- end }}
{{- end }}
