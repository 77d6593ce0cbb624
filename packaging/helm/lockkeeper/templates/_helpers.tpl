{{/*
The name of the StatefulSet. Kubernetes appends 11 characters to it in a label value, which leaves
52. A longer name is shortened with a hash, so that similar release names stay distinct.
*/}}
{{- define "lockkeeper.name" -}}
{{- $name := .Release.Name -}}
{{- if not (contains "lockkeeper" $name) }}{{ $name = printf "%s-lockkeeper" $name }}{{ end -}}
{{- if gt (len $name) 52 -}}
{{- $name = printf "%s-%s" (trunc 43 $name) (sha256sum $name | trunc 8) -}}
{{- end -}}
{{- .Values.fullnameOverride | default $name -}}
{{- end -}}

{{- define "lockkeeper.selector" -}}
app.kubernetes.io/name: lockkeeper
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "lockkeeper.labels" -}}
{{ include "lockkeeper.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* The DNS domain of the namespace's Services. */}}
{{- define "lockkeeper.serviceDomain" -}}
{{ .Release.Namespace }}.svc.{{ trimSuffix "." .Values.clusterDomain }}
{{- end -}}

{{/* The DNS domain of the server pods. */}}
{{- define "lockkeeper.podDomain" -}}
{{ include "lockkeeper.name" . }}-headless.{{ include "lockkeeper.serviceDomain" . }}
{{- end -}}

{{/* The settings that restart the pods when they change. JSON values are also valid TOML. */}}
{{- define "lockkeeper.settings" -}}
{{- range $key, $value := omit (.Values.config | default dict) "tls_names" }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end -}}

{{/*
The `affinity` value, plus the preference for separate zones. That preference cannot be a topology
spread constraint, because the scheduler would then not spread over nodes without a zone label. The
term for nodes keeps an occupied node without a zone from tying with a free node in an occupied zone.
*/}}
{{- define "lockkeeper.affinity" -}}
{{- $affinity := .Values.affinity | default dict | deepCopy -}}
{{- if eq .Values.spread.zones "preferred" -}}
{{- $field := "preferredDuringSchedulingIgnoredDuringExecution" -}}
{{- $antiAffinity := $affinity.podAntiAffinity | default dict -}}
{{- $terms := get $antiAffinity $field | default list -}}
{{- $selector := dict "matchLabels" (include "lockkeeper.selector" . | fromYaml) -}}
{{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" -}}
{{- $term := dict "topologyKey" . "labelSelector" $selector -}}
{{- $terms = append $terms (dict "weight" 100 "podAffinityTerm" $term) -}}
{{- end -}}
{{- $_ := set $affinity "podAntiAffinity" (set $antiAffinity $field $terms) -}}
{{- end -}}
{{- toYaml $affinity -}}
{{- end -}}

{{/* The kubelet does not verify certificates, and a server with TLS rejects plaintext. */}}
{{- define "lockkeeper.probeTarget" -}}
port: client
scheme: {{ if .Values.tls.secretName }}HTTPS{{ else }}HTTP{{ end }}
{{- end -}}
