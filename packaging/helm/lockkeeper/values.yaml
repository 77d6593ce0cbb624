# See docs/operations/kubernetes.md in the Lockkeeper repository.

image:
  # Required: the repository to which you pushed the Lockkeeper image.
  repository: ""
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets with registry credentials.
  pullSecrets: []

# Number of servers: 1, 3, 5 or 7. On an existing cluster, this value only starts and stops pods.
# Run `lockkeeper cluster add` after increasing it, and `cluster remove` before decreasing it.
replicas: 3

tls:
  # Required unless `insecure` is set: an existing Secret. It contains the file from
  # `lockkeeper cert new` as cluster.pem, or tls.crt, tls.key and ca.crt from an external CA.
  secretName: ""
  # Selects an external CA: a DNS name that appears only in the servers' certificate.
  peerName: ""

# Accept plaintext connections without access control. Every pod that can reach the servers can
# then acquire and release any lock.
insecure: false

# Server settings, as in lockkeeper.example.toml. For example: {network: wan, etcd: true}.
config: {}

# Ports of listeners that `config` enables. For example, with zookeeper_listen: 0.0.0.0:2181:
# [{name: zookeeper, port: 2181}].
extraPorts: []

# Kubernetes does not allow changes to these values after the installation.
persistence:
  size: 8Gi
  # Default: the cluster's default storage class.
  storageClassName: ""

# How to place the servers in different zones and on different nodes. With "required", a pod stays
# pending if it cannot be placed that way. With "preferred", it is placed anyway. Only
# "zones: required" needs the label topology.kubernetes.io/zone on the nodes.
spread:
  zones: preferred
  nodes: preferred

# Avoid a CPU limit: a throttled leader misses heartbeats, which causes elections.
resources:
  requests:
    cpu: 250m
    memory: 256Mi

# Set the three IDs to null on a platform that assigns them, such as OpenShift.
podSecurityContext:
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile:
    type: RuntimeDefault

# Time that a server may take to load its data before Kubernetes restarts it. Waiting for other
# servers does not count.
startupTimeoutSeconds: 1800

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# Listen on IPv6 addresses. Required if the pods' primary addresses are IPv6 addresses.
ipv6: false

# Name of the StatefulSet and the client Service. Default: derived from the release name.
fullnameOverride: ""

podAnnotations: {}
podLabels: {}
serviceAnnotations: {}
nodeSelector: {}
tolerations: []
# With "spread.zones: preferred", the chart appends two preferred podAntiAffinity terms.
affinity: {}
priorityClassName: ""
