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

{{/* The kubelet does not verify certificates, and a server with TLS rejects plaintext. */}}
{{- define "lockkeeper.probeTarget" -}}
port: client
scheme: {{ if .Values.tls.secretName }}HTTPS{{ else }}HTTP{{ end }}
{{- end -}}
