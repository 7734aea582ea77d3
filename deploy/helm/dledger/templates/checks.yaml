{{/* Refuses invalid values, and changes that would interrupt the running cluster. Creates nothing. */}}
{{- $namespace := .Release.Namespace }}{{ $restore := .Values.restore }}
{{- $replicas := dict "nameserver" .Values.nameservers.replicas }}
{{- $numbers := .Files.Get "files/numbers.json" | fromJson }}{{ $mistakes := "" }}
{{- range include "dledger.groups" . | fromJsonArray }}
  {{- if hasKey $replicas .name }}
    {{- fail (printf "brokerGroups is invalid: the name %s is already in use" .name) }}
  {{- end }}
  {{- $_ := set $replicas .name .replicas }}
  {{- $mistakes = print $mistakes (include "dledger.mistakes" (list $ . $numbers)) }}
{{- end }}
{{- with $mistakes }}
  {{- fail (print "the settings are invalid:" .) }}
{{- end }}
{{- range concat (include "dledger.groups" . | fromJsonArray) (list .Values.nameservers) }}
  {{- range merge dict (.podLabels | default dict) (.podAnnotations | default dict) ($.Values.commonLabels | default dict) ($.Values.commonAnnotations | default dict) | keys }}
    {{- if regexMatch `^(dledger/(role|plan|security-stage)|app\.kubernetes\.io/(name|component))$` . }}
      {{- fail (printf "the chart sets the label or annotation %s itself: remove it" .) }}
    {{- end }}
  {{- end }}
  {{- range .env }}
    {{- if regexMatch "^(POD_NAME$|DLEDGER_BROKER_)" .name }}
      {{- fail (printf "env must not have %s: the chart sets POD_NAME, and a broker's settings belong in `settings`" .name) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range keys $restore.snapshots }}
  {{- if not (hasKey $replicas .) }}
    {{- fail (printf "restore.snapshots has %s: add it to brokerGroups" .) }}
  {{- end }}
{{- end }}
{{- if and (gt (len $restore.snapshots) 1) (not $restore.until) }}
  {{- fail "restore.until is required with several broker groups: use the earliest `until` tag of the snapshots" }}
{{- end }}
{{- if and $restore.until (not $restore.snapshots) }}
  {{- fail "restore.until needs restore.snapshots" }}
{{- end }}

{{/* `lookup` finds nothing in `helm template`. */}}
{{- $risks := list }}{{ $running := list }}
{{- range (lookup "apps/v1" "StatefulSet" $namespace "").items }}
  {{- if eq (dig "spec" "selector" "matchLabels" "app.kubernetes.io/name" "" .) "dledger" }}
    {{- $name := .metadata.name }}{{ $count := int .spec.replicas }}
    {{- $running = append $running $name }}
    {{- $isRestoring := eq (get .spec.template.metadata.labels "dledger/role") "restore" }}
    {{- if not (hasKey $replicas $name) }}
      {{- $risks = append $risks (printf "brokerGroups lacks %s: retire it and delete its StatefulSet first" $name) }}
    {{- else if ne $name "nameserver" }}
      {{- if not (has (sub (get $replicas $name) $count | int) (list -1 0 1)) }}
        {{- $risks = append $risks (printf "%s has %d replicas: add or remove one at a time" $name $count) }}
      {{- end }}
      {{- if lt (int (get $replicas $name)) $count }}
        {{/* A removed replica is not ready. A voter without a pod would cost the majority in the next rollout. */}}
        {{- $last := print $name "-" (sub $count 1) }}
        {{- range lookup "v1" "Pod" $namespace $last | dig "status" "conditions" list }}
          {{- if and (eq .type "Ready") (eq .status "True") }}
            {{- $risks = append $risks (printf "%s still votes: run `dledger broker-group remove-replica %s %s` and wait until its pod is not ready" $last $name $last) }}
          {{- end }}
        {{- end }}
      {{- end }}
      {{- if and $restore.snapshots $.Release.IsUpgrade }}
        {{- fail "a restore needs a new installation with empty volumes" }}
      {{- end }}
      {{- if and $isRestoring (ne (int .status.readyReplicas) $count) }}
        {{- fail (printf "the restore of %s has not finished: wait until all its pods are ready" $name) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $stages := dict "none" 0 "permissive" 1 "report" 2 "enforcing" 3 }}
{{- range (lookup "v1" "Pod" $namespace "").items }}
  {{- if has (dig "metadata" "labels" "app.kubernetes.io/component" "" .) $running }}
    {{- $stage := dig "metadata" "annotations" "dledger/security-stage" "none" . }}
    {{- if not (has (sub (get $stages $.Values.security.stage) (get $stages $stage) | int) (list -1 0 1)) }}
      {{- $risks = append $risks (printf "%s runs with security.stage=%s: roll out one stage at a time (none, permissive, report, enforcing)" .metadata.name $stage) }}
    {{- end }}
  {{- end }}
{{- end }}
{{/* The brokers record only retention_hours, and 0.2 records nothing. It has its plan in a ConfigMap. */}}
{{- range $group := include "dledger.groups" . | fromJsonArray }}
  {{- $old := lookup "apps/v1" "StatefulSet" $namespace $group.name | dig "spec" "template" "metadata" "annotations" "dledger/plan" "" }}
  {{- $old = $old | default (lookup "v1" "ConfigMap" $namespace "plan" | dig "data" "dledger.toml" "") | fromToml }}
  {{- $new := include "dledger.settings" (list "" $group.settings) }}
  {{- range $old.groups }}
    {{- if eq (.broker_name | default "broker-a") $group.name }}
      {{- range regexFindAll `\bretention_(hours|bytes|free_bytes)\b` (list $old.broker . | toJson) -1 }}
        {{- if not (contains (print "store." . " ") $new) }}
          {{- fail (printf "the current plan sets %s for %s: copy it to settings.store in its entry of brokerGroups, or give its new value there" . $group.name) }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and $risks (not .Values.allowDowntime) }}
  {{- fail (print (first $risks) ", or pass --set allowDowntime=true") }}
{{- end }}
