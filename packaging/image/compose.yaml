# A three-server cluster with TLS on one machine. See docs/operations/installation.md.
name: lockkeeper

x-container: &container
  image: ${LOCKKEEPER_IMAGE:-localhost/lockkeeper:latest}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *container
  # Each server finds its ID by its host name.
  command:
    - server
    - --cluster=1=server1:2380,2=server2:2380,3=server3:2380
    - --tls=/tls/cluster.pem
  depends_on:
    certificate: {condition: service_completed_successfully}
  restart: unless-stopped
  ulimits: {nofile: 65536}

services:
  # Creates the TLS file on the first start. The volume inherits its owner from the mount point.
  certificate:
    <<: *container
    entrypoint: [/bin/sh, -c]
    command: ["cd /var/lib/lockkeeper; test -e cluster.pem || lockkeeper cert new cluster.pem"]
    healthcheck: {disable: true}
    network_mode: none
    volumes: ["tls:/var/lib/lockkeeper"]

  server1:
    <<: *server
    hostname: server1
    environment: {LOCKKEEPER_ADVERTISE: "server1:2379"}
    ports: ["127.0.0.1:23791:2379"]
    volumes: ["data1:/var/lib/lockkeeper", "tls:/tls:ro"]

  server2:
    <<: *server
    hostname: server2
    environment: {LOCKKEEPER_ADVERTISE: "server2:2379"}
    ports: ["127.0.0.1:23792:2379"]
    volumes: ["data2:/var/lib/lockkeeper", "tls:/tls:ro"]

  server3:
    <<: *server
    hostname: server3
    environment: {LOCKKEEPER_ADVERTISE: "server3:2379"}
    ports: ["127.0.0.1:23793:2379"]
    volumes: ["data3:/var/lib/lockkeeper", "tls:/tls:ro"]

volumes:
  tls:
  data1:
  data2:
  data3:
