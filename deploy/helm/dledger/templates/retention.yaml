# Records each broker group's retention settings for the chart's checks. No server reads it.
# Like the data claims, it outlives the StatefulSets and `helm uninstall`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: retention
  namespace: {{ quote .Release.Namespace }}
  annotations: {helm.sh/resource-policy: keep}
{{- /* A broker group that the values lack may still have its claims, so its entry stays. */}}
{{- $data := lookup "v1" "ConfigMap" .Release.Namespace "retention" | dig "data" dict }}
{{- range include "dledger.groups" . | fromJsonArray }}
  {{- $_ := set $data .name (include "dledger.retention" .settings) }}
{{- end }}
{{- range .Values.brokerGroups }}
  {{- $_ := set $data (print .name ".own") (include "dledger.retention" .settings) }}
{{- end }}
data:
  {{- toYaml $data | nindent 2 }}
