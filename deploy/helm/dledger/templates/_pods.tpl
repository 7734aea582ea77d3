{{/* The parts that pods have in common. */}}

{{/* Argument: component. A StatefulSet's selector is immutable, so these labels never change. */}}
{{- define "dledger.selector" -}}
app.kubernetes.io/name: dledger
app.kubernetes.io/component: {{ quote . }}
{{- end }}

{{/* Arguments: root, name, and a dict with the object's own `labels` and `annotations`. */}}
{{- define "dledger.metadata" -}}
{{- $root := index . 0 }}{{ $own := index . 2 -}}
name: {{ index . 1 | quote }}
namespace: {{ quote $root.Release.Namespace }}
{{- with merge dict ($own.labels | default dict) ($root.Values.commonLabels | default dict) }}
labels: {{ toJson . }}
{{- end }}
{{- with merge dict ($own.annotations | default dict) ($root.Values.commonAnnotations | default dict) }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "dledger.serviceAccount" -}}
{{- .Values.serviceAccount.name | default (ternary "dledger" "" .Values.serviceAccount.create) }}
{{- end }}

{{/*
Arguments: root, component, role, and a dict with `podLabels` and `podAnnotations`. Each pod
carries its plan. A ConfigMap would change under running pods, whose containers could then restart
with a plan that their image, mounts and probes do not fit.
*/}}
{{- define "dledger.podMetadata" -}}
{{- $root := index . 0 }}{{ $role := index . 2 }}{{ $own := index . 3 -}}
labels:
  {{- include "dledger.selector" (index . 1) | nindent 2 }}
  dledger/role: {{ $role }}
  {{- with merge dict ($own.podLabels | default dict) ($root.Values.commonLabels | default dict) }}{{ toYaml . | nindent 2 }}{{ end }}
annotations:
  dledger/security-stage: {{ $root.Values.security.stage }}
  dledger/plan: |
    {{- include "dledger.plan" (list $root $role) | nindent 4 | replace "\n    \n" "\n\n" }}
  {{- with merge dict ($own.podAnnotations | default dict) ($root.Values.commonAnnotations | default dict) }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{/* Arguments: root, and a broker group or the nameservers. */}}
{{- define "dledger.podSpec" -}}
{{- $root := index . 0 -}}
enableServiceLinks: false
automountServiceAccountToken: false
{{- with include "dledger.serviceAccount" $root }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not $root.Values.openShift }}
{{- $context = merge $context (dict "runAsUser" 10001 "runAsGroup" 10001 "fsGroup" 10001) }}
{{- end }}
securityContext:
  {{- mergeOverwrite $context ($root.Values.podSecurityContext | default dict) | toYaml | nindent 2 }}
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $key, $value := pick (index . 1) "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* Arguments: image, resources. */}}
{{- define "dledger.container" -}}
image: {{ index . 0 | required "image is required: build it from deploy/Dockerfile" | quote }}
resources:
  {{- index . 1 | toYaml | nindent 2 }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Argument: a broker group or the nameservers. */}}
{{- define "dledger.env" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
{{- range .env }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- define "dledger.mounts" -}}
- {name: config, mountPath: /etc/dledger, readOnly: true}
- {name: tmp, mountPath: /tmp}
{{- end }}

{{/* Argument: root. Without a subPath, running pods receive renewed certificates. */}}
{{- define "dledger.volumes" -}}
- name: tmp
  emptyDir: {}
- name: config
  projected:
    defaultMode: 288  # 0440
    sources:
      - downwardAPI:
          items:
            - path: dledger.toml
              fieldRef: {fieldPath: "metadata.annotations['dledger/plan']"}
      {{- if ne .Values.security.stage "none" }}
      {{- range list .Values.security.secret .Values.security.tlsSecret | compact }}
      - secret: {name: {{ quote . }}}
      {{- end }}
      {{- end }}
{{- end }}

{{/* Argument: a `storage` value. */}}
{{- define "dledger.claim" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ quote .size }}}}
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* An affinity term for the nodes that run a component. Argument: component. */}}
{{- define "dledger.nodesOf" -}}
topologyKey: kubernetes.io/hostname
labelSelector:
  matchLabels:
    {{- include "dledger.selector" . | nindent 4 }}
{{- end }}

{{/* The common part of a restic container. Arguments: root, broker group name. */}}
{{- define "dledger.restic" -}}
{{- $backup := (index . 0).Values.backup }}
{{- $location := required "backup.repository is required" $backup.repository | trimSuffix "/" }}
{{- include "dledger.container" (list $backup.image $backup.resources) }}
envFrom:
  - secretRef: {name: {{ quote $backup.secret }}}
env:
  - {name: RESTIC_REPOSITORY, value: {{ print $location "/" (index . 1) | quote }}}
  - {name: RESTIC_CACHE_DIR, value: /tmp/restic}
volumeMounts:
  - {name: backup, mountPath: /backup}
  - {name: tmp, mountPath: /tmp}
{{- end }}
