{{- $name := include "lockkeeper.name" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "lockkeeper.labels" . | nindent 4 }}
data:
  {{- /*
  The member list is not in the pod template. Otherwise, a change of `replicas` would restart the
  remaining servers while Kubernetes stops the surplus ones, and the cluster could lose its quorum.
  */}}
  lockkeeper.toml: |
    cluster = [
      {{- range until (int .Values.replicas) }}
      "{{ add1 . }}={{ $name }}-{{ . }}.{{ include "lockkeeper.podDomain" $ }}:2380",
      {{- end }}
    ]
    {{- include "lockkeeper.settings" . | indent 4 }}
