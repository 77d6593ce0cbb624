{{- $name := include "lockkeeper.name" . -}}
{{- $host := printf "$(POD_NAME).%s" (include "lockkeeper.podDomain" .) -}}
{{- $anyAddress := .Values.ipv6 | default false | ternary "[::]" "0.0.0.0" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion -}}
{{- $policies := dict "preferred" "ScheduleAnyway" "required" "DoNotSchedule" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "lockkeeper.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-headless
  # No server becomes ready alone, so Kubernetes must start all of them together.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "lockkeeper.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "lockkeeper.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: lockkeeper
        checksum/settings: {{ include "lockkeeper.settings" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # Service links would add variables such as LOCKKEEPER_PORT to the server's settings.
      enableServiceLinks: false
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      {{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      affinity:
        {{- include "lockkeeper.affinity" . | nindent 8 }}
      topologySpreadConstraints:
        {{- if eq .Values.spread.zones "required" }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          # With fewer than 3 zones, a zone takes only one server.
          minDomains: 3
          labelSelector:
            matchLabels:
              {{- include "lockkeeper.selector" . | nindent 14 }}
        {{- end }}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: {{ get $policies .Values.spread.nodes }}
          {{- if eq .Values.spread.nodes "required" }}
          # The maximum of `replicas`, so that a node never takes two servers.
          minDomains: 7
          {{- end }}
          labelSelector:
            matchLabels:
              {{- include "lockkeeper.selector" . | nindent 14 }}
      # The server does not create its data directory, in case its disk is missing. A pod starts
      # only with its volume mounted, so the directory can be created here.
      initContainers:
        - name: create-data-dir
          image: {{ printf "%s:%s" .Values.image.repository $tag | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [mkdir, -p, /var/lib/lockkeeper/data]
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: data, mountPath: /var/lib/lockkeeper}
      containers:
        - name: lockkeeper
          image: {{ printf "%s:%s" .Values.image.repository $tag | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [server, --config, /etc/lockkeeper/config/lockkeeper.toml]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # The root of a volume may contain lost+found, and a restore needs an empty directory.
            - name: LOCKKEEPER_DATA_DIR
              value: /var/lib/lockkeeper/data
            - name: LOCKKEEPER_LISTEN
              value: "{{ $anyAddress }}:2379"
            - name: LOCKKEEPER_LISTEN_PEER
              value: "{{ $anyAddress }}:2380"
            - name: LOCKKEEPER_LISTEN_UNIX
              value: /run/lockkeeper/lockkeeper.sock
            - name: LOCKKEEPER_ADVERTISE
              value: {{ $host }}:2379
            # The server finds its ID by looking up this address in the member list.
            - name: LOCKKEEPER_ADVERTISE_PEER
              value: {{ $host }}:2380
            - name: LOCKKEEPER_INSECURE
              value: {{ .Values.insecure | default false | quote }}
            {{- if .Values.tls.peerName }}
            - name: LOCKKEEPER_TLS
              value: /etc/lockkeeper/tls
            - name: LOCKKEEPER_TLS_PEER_NAME
              value: {{ quote .Values.tls.peerName }}
            {{- else if .Values.tls.secretName }}
            - name: LOCKKEEPER_TLS
              value: /etc/lockkeeper/tls/cluster.pem
            {{- $short := printf "%s.%s" $name .Release.Namespace }}
            {{- $full := printf "%s.%s" $name (include "lockkeeper.serviceDomain" .) }}
            {{- $names := list $host $name $short (printf "%s.svc" $short) $full }}
            {{- $extraNames := dig "tls_names" list (.Values.config | default dict) }}
            - name: LOCKKEEPER_TLS_NAMES
              value: {{ concat $names $extraNames | join "," | quote }}
            {{- end }}
            # LOCKKEEPER_URL is for commands that run through `kubectl exec`.
            {{- if .Values.tls.secretName }}
            - name: LOCKKEEPER_ADMIN_SOCKET
              value: /run/lockkeeper/admin.sock
            - name: LOCKKEEPER_URL
              value: unix:/run/lockkeeper/admin.sock
            {{- else }}
            - name: LOCKKEEPER_URL
              value: unix:/run/lockkeeper/lockkeeper.sock
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            {{- range .Values.extraPorts }}
            - {name: {{ quote .name }}, containerPort: {{ .port }}}
            {{- end }}
          # /livez responds once the data is loaded, also while the server waits for a quorum, for
          # `cluster add` or for the end of a restore grace period. Only /readyz fails then.
          startupProbe:
            httpGet:
              path: /livez
              {{- include "lockkeeper.probeTarget" . | nindent 14 }}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: {{ int .Values.startupTimeoutSeconds }}
          livenessProbe:
            httpGet:
              path: /livez
              {{- include "lockkeeper.probeTarget" . | nindent 14 }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A pod leaves the Service after at least 4 s of failures, which outlasts an election.
          # Low disk space is excluded, because holders need the Service to renew their locks.
          readinessProbe:
            httpGet:
              path: /readyz?exclude=disk_space
              {{- include "lockkeeper.probeTarget" . | nindent 14 }}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: data, mountPath: /var/lib/lockkeeper}
            - {name: sockets, mountPath: /run/lockkeeper}
            - {name: config, mountPath: /etc/lockkeeper/config, readOnly: true}
            {{- if .Values.tls.secretName }}
            # Kubernetes would not update a renewed certificate in a subPath mount.
            - {name: tls, mountPath: /etc/lockkeeper/tls, readOnly: true}
            {{- end }}
      volumes:
        - name: sockets
          emptyDir: {}
        - name: config
          configMap:
            name: {{ $name }}
        {{- if .Values.tls.secretName }}
        - name: tls
          secret:
            secretName: {{ quote .Values.tls.secretName }}
            # 0440: root owns the files, and the server reads them through fsGroup.
            defaultMode: 288
        {{- end }}
  volumeClaimTemplates:
    # The template is immutable, so it must not have labels that contain a version.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
