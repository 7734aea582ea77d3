{{- if .Values.monitoring.enabled }}
{{- $security := .Values.security }}
{{- range .Values.brokerGroups }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "dledger.metadata" (list $ .name $.Values.monitoring) | nindent 2 }}
spec:
  # The alerts and the dashboard expect job="dledger".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "dledger.selector" .name | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ $.Values.monitoring.interval }}
      # A pod's address changes at each restart.
      relabelings:
        - {action: replace, sourceLabels: [namespace, pod], separator: /, targetLabel: instance}
      {{- if has $security.stage (list "report" "enforcing") }}
      scheme: https
      tlsConfig:
        serverName: {{ include "dledger.host" (list $ .name 0) }}
        ca:
          secret:
            name: {{ $security.tlsSecret | default $security.secret | quote }}
            key: {{ empty $security.tlsSecret | ternary "ca.pem" "ca.crt" }}
      authorization:
        credentials: {name: {{ quote $security.secret }}, key: metrics.token}
      {{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "dledger.metadata" (list $ "dledger" .Values.monitoring) | nindent 2 }}
spec:
  groups:
    {{- (.Files.Get "files/alerts.yaml" | fromYaml).groups | toYaml | nindent 4 }}
    {{- if .Values.backup.schedule }}
    {{- $jobs := printf `{namespace=%q, cronjob=~"backup-.+"}` .Release.Namespace }}
    - name: dledger-backup
      rules:
        - alert: DledgerBackupOverdue
          expr: >-
            time() - (kube_cronjob_status_last_successful_time{{ $jobs }} or kube_cronjob_created{{ $jobs }})
            > {{ mul .Values.backup.alertAfterHours 3600 }}
          labels: {severity: warning}
          annotations:
            summary: "{{ "{{ $labels.cronjob }}" }} has not succeeded for {{ .Values.backup.alertAfterHours }} hours"
            description: The logs and events of its pods give the reason.
    {{- end }}
{{- end }}
