{{- /* Checks for which values.schema.json cannot give a useful message. */ -}}
{{- if not .Values.image.repository }}
{{- fail "set image.repository to the repository to which you pushed the Lockkeeper image" }}
{{- end }}
{{- if not (or .Values.tls.secretName .Values.insecure) }}
{{- fail "set tls.secretName, or set insecure=true to run without TLS and access control" }}
{{- end }}
{{- if and .Values.tls.peerName (not .Values.tls.secretName) }}
{{- fail "tls.peerName requires tls.secretName" }}
{{- end }}
{{- if and .Values.tls.peerName (hasKey (.Values.config | default dict) "tls_names") }}
{{- fail "remove config.tls_names: with an external CA, add the names to the certificate" }}
{{- end }}
{{- $name := include "lockkeeper.name" . }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]*[a-z0-9])?$" $name) }}
{{- $rule := "a name of lowercase letters, digits and hyphens that starts with a letter" }}
{{- fail (printf "%q is not a valid Service name: set fullnameOverride to %s" $name $rule) }}
{{- end }}
{{- $addresses := list "listen" "listen_peer" "listen_unix" "advertise" "advertise_peer" }}
{{- $security := list "tls" "tls_peer_name" "admin_socket" "insecure" }}
{{- range concat (list "id" "cluster" "join" "data_dir") $addresses $security }}
{{- if hasKey ($.Values.config | default dict) . }}
{{- fail (printf "remove config.%s: the chart manages this setting" .) }}
{{- end }}
{{- end }}
{{- range keys (include "lockkeeper.selector" . | fromYaml) }}
{{- if hasKey ($.Values.podLabels | default dict) . }}
{{- fail (printf "remove %s from podLabels: the chart selects its pods by this label" .) }}
{{- end }}
{{- end }}
