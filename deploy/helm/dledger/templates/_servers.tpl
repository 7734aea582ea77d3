{{/*
The Service, the disruption budget and the StatefulSet of a broker group or of the nameservers. The
caller appends the pod's containers and volumes. Arguments: root, values with `name`, role, ports.
*/}}
{{- define "dledger.servers" -}}
{{- $root := index . 0 }}{{ $set := index . 1 }}{{ $role := index . 2 }}
{{- $selector := include "dledger.selector" $set.name -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "dledger.metadata" (list $root $set.name dict) | nindent 2 }}
spec:
  clusterIP: None
  # Servers find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- $selector | nindent 4 }}
  ports:
    {{- range $name, $port := index . 3 }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "dledger.metadata" (list $root $set.name dict) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "dledger.metadata" (list $root $set.name dict) | nindent 2 }}
spec:
  serviceName: {{ quote $set.name }}
  replicas: {{ $set.replicas }}
  # Start all pods at once: a replica is not ready without a majority.
  podManagementPolicy: Parallel
  # With Parallel, RollingUpdate deletes a pod even while another is not ready, and ignores the
  # disruption budget: https://github.com/kubernetes/kubernetes/issues/96218
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        {{- include "dledger.claim" $set.storage | nindent 8 }}
  template:
    metadata:
      {{- include "dledger.podMetadata" (list $root $set.name $role $set) | nindent 6 | replace "\n      \n" "\n\n" }}
    spec:
      {{- include "dledger.podSpec" (list $root $set) | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if eq $set.spread.nodes "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ include "dledger.nodesOf" $set.name | indent 14 | trim }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                {{- include "dledger.nodesOf" $set.name | nindent 16 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          {{- if eq $set.spread.zones "required" }}
          minDomains: 3
          whenUnsatisfiable: DoNotSchedule
          {{- else }}
          whenUnsatisfiable: ScheduleAnyway
          {{- end }}
          labelSelector:
            matchLabels:
              {{- $selector | nindent 14 }}
{{- end }}
