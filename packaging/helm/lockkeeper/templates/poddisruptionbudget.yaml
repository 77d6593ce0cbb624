apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "lockkeeper.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "lockkeeper.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "lockkeeper.selector" . | nindent 6 }}
