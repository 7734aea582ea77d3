{{- $account := .Values.serviceAccount }}{{ $policy := .Values.networkPolicy }}
{{- if $account.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "dledger.metadata" (list $ (include "dledger.serviceAccount" $) $account) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
{{- if $policy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "dledger.metadata" (list $ "dledger" dict) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: dledger}
  policyTypes: [Ingress]
  ingress:
    # Only the cluster's own pods reach the Raft port.
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: dledger}
    # Old RocketMQ clients use port 10909.
    - ports: [{port: 9876}, {port: 10909}, {port: 10911}, {port: 8081}]
      {{- with $policy.clients }}
      from: {{ toJson . }}
      {{- end }}
    - ports: [{port: 10913}]
      {{- with $policy.metrics }}
      from: {{ toJson . }}
      {{- end }}
{{- end }}
