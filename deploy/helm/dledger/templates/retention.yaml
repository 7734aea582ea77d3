# Records each broker group's retention settings for the chart's checks. No server reads it.
# Like the data claims, it outlives the StatefulSets and `helm uninstall`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: retention
  namespace: {{ quote .Release.Namespace }}
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- range include "dledger.groups" . | fromJsonArray }}
  {{- $settings := include "dledger.settings" (list "" .settings) }}
  {{ quote .name }}: {{ regexFindAll `store\.retention_.*` $settings -1 | join ", " | quote }}
  {{- end }}
