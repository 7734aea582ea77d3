{{/* The cluster plan. A template with several arguments takes a list that begins with the root. */}}

{{/* The broker groups as JSON, each merged with the defaults in `brokers`. */}}
{{- define "dledger.groups" -}}
{{- $groups := list }}
{{- range .Values.brokerGroups }}
{{- $groups = append $groups (mergeOverwrite (deepCopy $.Values.brokers) .) }}
{{- end }}
{{- toJson $groups }}
{{- end }}

{{/* The DNS name of a pod. Arguments: root, StatefulSet name, ordinal. */}}
{{- define "dledger.host" -}}
{{- $root := index . 0 }}{{ $name := index . 1 }}
{{- $name }}-{{ index . 2 }}.{{ $name }}.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
{{- end }}

{{/* Nested settings as dotted keys; toToml would write integers as floats. Arguments: prefix, settings. */}}
{{- define "dledger.settings" -}}
{{- $prefix := index . 0 }}
{{- range $key, $value := index . 1 }}
{{- if kindIs "map" $value }}
{{- include "dledger.settings" (list (print $prefix $key ".") $value) }}
{{- else if not (kindIs "invalid" $value) }}
{{ $prefix }}{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/*
Arguments: root, role of the pod. Servers of neighboring security stages work together, in whichever
order they restart. A nameserver with credentials refuses a broker without them, so the nameservers
get theirs one stage later.
*/}}
{{- define "dledger.plan" -}}
{{- $root := index . 0 }}{{ $isNameserver := eq (index . 1) "nameserver" }}
{{- $stage := $root.Values.security.stage }}{{ $isEnforcing := eq $stage "enforcing" }}
{{- $hasUsers := not (or (eq $stage "none") (and $isNameserver (eq $stage "permissive"))) -}}
cluster_name = {{ toJson $root.Values.clusterName }}
data_directory = "/var/lib/dledger"
{{- if and $isNameserver $hasUsers }}
nameserver_access = "{{ ternary "reads" "report" $isEnforcing }}"
{{- end }}

[broker]
metrics_port = 10913
grpc_port = 8081
{{- if ne $stage "none" }}
tls.mode = "{{ ternary "enforcing" "permissive" $isEnforcing }}"
{{- if $root.Values.security.tlsSecret }}
tls.ca = "/etc/dledger/ca.crt"
tls.certificate = "/etc/dledger/tls.crt"
tls.key = "/etc/dledger/tls.key"
{{- else }}
tls.ca = "/etc/dledger/ca.pem"
tls.certificate = "/etc/dledger/host.pem"
{{- end }}
{{- end }}
{{- if $hasUsers }}
access.credentials = "/etc/dledger/cluster.toml"
access.report_only = {{ not $isEnforcing }}
{{- end }}
{{- if $isEnforcing }}
metrics_token_file = "/etc/dledger/metrics.token"
{{- end }}
{{- range until (int $root.Values.nameservers.replicas) }}

[[nameservers]]
id = "nameserver-{{ . }}"
address = "{{ include "dledger.host" (list $root "nameserver" .) }}:9876"
{{- end }}
{{- range $group := include "dledger.groups" $root | fromJsonArray }}

[[groups]]
broker_name = "{{ $group.name }}"
{{- if not $isNameserver }}{{ include "dledger.settings" (list "" $group.settings) }}{{ end }}
{{- range until (int $group.replicas) }}
{{- $host := include "dledger.host" (list $root $group.name .) }}

[[groups.replicas]]
id = "{{ $group.name }}-{{ . }}"
address = "{{ $host }}:10911"
raft_address = "{{ $host }}:10912"
{{- end }}
{{- end }}
{{- end }}
