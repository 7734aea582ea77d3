{{/*
What dledger would refuse in a broker group's settings, as far as values.schema.json cannot tell,
one line for each. Arguments: root, broker group, the content of files/numbers.json.
*/}}
{{- define "dledger.mistakes" -}}
{{- $root := index . 0 }}{{ $group := index . 1 }}{{ $numbers := index . 2 }}
{{- $given := dict }}{{ $values := dict }}{{ $found := list }}
{{- range include "dledger.settings" (list "" $group.settings) | splitList "\n" | compact }}
  {{- $parts := splitn " = " 2 . }}
  {{- if hasKey $given $parts._0 }}
    {{- $found = append $found (print $parts._0 " is set twice: keep one of its two spellings") }}
  {{- end }}
  {{- $_ := set $given $parts._0 (print "[" $parts._1 "]" | fromJsonArray | first) }}
{{- end }}

{{- $owned := `^(cluster_name|broker_name|replica_id|replicas|data_directory|(listen|metrics|grpc)_port|metrics_token_file|tls\.(mode|ca|certificate|key)|access\.(credentials|report_only))$` }}
{{- range $key, $value := $given }}
  {{- $rule := get $numbers.rules $key }}{{ $number := $value }}
  {{- if regexMatch $owned $key }}
    {{- $found = append $found (printf "the chart sets %s itself: remove it from settings" $key) }}
  {{- else if $rule }}
    {{- if kindIs "string" $value }}
      {{- $name := regexFind "[A-Za-z]+$" $value }}{{/* M could mean minutes or months. */}}
      {{- $unit := and (ne $name "M") (get (get $numbers.units $rule.example) (lower $name)) }}
      {{- $number = "" }}
      {{- if and $unit (regexMatch `^[0-9]+(\.[0-9]+)? *[A-Za-z]+$` $value) }}
        {{- $number = round (mulf (regexFind "^[0-9.]+" $value) $unit) 9 }}
      {{- end }}
    {{- end }}
    {{- $stated := printf "%s = %s is invalid: pass" $key (toJson $value) }}
    {{- if or (kindIs "string" $number) (and $rule.isWhole (ne (floor $number) $number)) }}
      {{- $units := empty $rule.example | ternary "" (print ", or a value such as " $rule.example) }}
      {{- $found = append $found (print $stated (ternary " a whole number" " a number" $rule.isWhole) $units) }}
    {{- else if lt $number $rule.low }}
      {{- $found = append $found (print $stated " at least " (toJson $rule.low)) }}
    {{- else if gt $number $rule.high }}
      {{- $found = append $found (print $stated " at most " (toJson $rule.high)) }}
    {{- else }}
      {{- $_ := set $values $key $number }}
    {{- end }}
  {{- end }}
{{- end }}

{{- range $numbers.relations }}
  {{- $smaller := index . 0 }}{{ $factor := index . 1 }}{{ $larger := index . 2 }}{{ $slack := index . 3 }}
  {{- $low := dig $smaller (get $numbers.rules $smaller).default $values }}
  {{- $high := dig $larger (get $numbers.rules $larger).default $values }}
  {{- if ge (mulf $factor $low) (addf $high $slack) }}
    {{- $relation := print (empty $slack | ternary "more than " "at least ") (eq $factor 1.0 | ternary "" (print $factor " times ")) }}
    {{- $found = append $found (printf "%s (%s) must be %s%s (%s)" $larger (toJson $high) $relation $smaller (toJson $low)) }}
  {{- end }}
{{- end }}

{{- $ids := list }}
{{- range until (int $group.replicas) }}{{ $ids = append $ids (print $group.name "-" .) }}{{ end }}
{{- if and (hasKey $given "preferred_leader") (not (has $given.preferred_leader $ids)) }}
  {{- $found = append $found (print "preferred_leader must be one of " (join ", " $ids)) }}
{{- end }}
{{- range $key, $off := dict "tls.client_certificates" "none" "tls.raft" "disabled" }}
  {{- if and (eq $root.Values.security.stage "none") (ne (dig $key $off $given) $off) }}
    {{- $found = append $found (print $key " needs certificates: raise security.stage") }}
  {{- end }}
{{- end }}
{{- range get $given "timers.delay_levels" | splitList " " | compact }}
  {{- $seconds := get (dict "s" 1 "m" 60 "h" 3600 "d" 86400) (trunc -1 .) | mul (regexFind "[0-9]+" . | atoi) }}
  {{- if gt $seconds (get $numbers.rules "timers.delay_max_s" | dig "high" 0 | int64) }}
    {{- $found = append $found (printf "timers.delay_levels has %s, which is too long" .) }}
  {{- end }}
{{- end }}
{{- range dig "balancers" list $given }}
  {{- if regexMatch `^[0-9.]+/` . }}
    {{- $address := 0 }}{{ $size := 1 }}{{ $parts := regexSplit `[./]` . -1 }}
    {{- range initial $parts }}{{ $address = add (mul $address 256) (atoi .) }}{{ end }}
    {{- range until (sub 32 (last $parts | atoi) | int) }}{{ $size = mul $size 2 }}{{ end }}
    {{- if mod $address $size }}
      {{- $found = append $found (printf "balancers has %s: pass the first address of the network" .) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range $found }}
{{ $group.name }}: {{ . }}
{{- end }}
{{- end }}
