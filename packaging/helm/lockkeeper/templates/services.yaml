apiVersion: v1
kind: Service
metadata:
  name: {{ include "lockkeeper.name" . }}-headless
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "lockkeeper.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A server becomes ready only after it has reached the other servers by name.
  publishNotReadyAddresses: true
  selector:
    {{- include "lockkeeper.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "lockkeeper.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "lockkeeper.labels" . | nindent 4 }}
  {{- with .Values.serviceAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector:
    {{- include "lockkeeper.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    {{- range .Values.extraPorts }}
    - {name: {{ quote .name }}, port: {{ .port }}, targetPort: {{ quote .name }}}
    {{- end }}
