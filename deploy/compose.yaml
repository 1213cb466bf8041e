# A three-node cluster with MinIO:
#
#   docker compose -f deploy/compose.yaml up --build
#   curl -d hello http://localhost:18080/v1/topics/my-topic/messages
#   curl http://localhost:18082/v1/topics/my-topic/messages
#   kcat -b 127.0.0.1:19092 -C -t my-topic -e
#
# HTTP is on ports 18080 to 18082 of this host and Kafka on 19092 to 19094, on loopback only because
# clients are not authenticated. Kafka clients in other containers connect to sprawl1:9092.
# `down` keeps the data, `down --volumes` does not.
x-node: &node
  image: sprawl
  depends_on:
    secret:
      condition: service_completed_successfully
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 30s

x-environment: &environment
  SPRAWL_HTTP_PORT: "8080"
  SPRAWL_BIND_PORT: "7946"
  # One Kafka listener for clients on this host, and one for other containers.
  SPRAWL_KAFKA_PORT: "9192"
  SPRAWL_KAFKA_LISTENERS: DOCKER://:9092
  # All three, so that a node that lost its volume cannot bootstrap a second cluster.
  SPRAWL_CLUSTER_SEEDS: sprawl1:7946,sprawl2:7946,sprawl3:7946
  SPRAWL_BOOTSTRAP_EXPECT: "3"
  SPRAWL_CLUSTER_SECRET_FILE: /secret/cluster
  SPRAWL_DATA_DIR: /data
  # Set to true to move old messages to MinIO. It cannot be disabled afterwards.
  SPRAWL_STORAGE_CLOUD_ENABLED: ${SPRAWL_STORAGE_CLOUD_ENABLED:-false}
  MINIO_ENDPOINT: http://minio:9000
  MINIO_ACCESS_KEY: ${MINIO_ROOT_USER:-minioadmin}
  MINIO_SECRET_KEY: ${MINIO_ROOT_PASSWORD:-minioadmin}

services:
  sprawl1:
    <<: *node
    build: ..
    environment:
      <<: *environment
      SPRAWL_NODE_ID: node1
      SPRAWL_KAFKA_ADVERTISE_ADDR: "127.0.0.1:19092"
      SPRAWL_KAFKA_ADVERTISED_LISTENERS: DOCKER://sprawl1:9092
    ports:
      - "127.0.0.1:18080:8080"
      - "127.0.0.1:17946:7946"
      - "127.0.0.1:17946:7946/udp"
      - "127.0.0.1:19092:9192"
    volumes: ["data1:/data", "secret:/secret:ro"]

  sprawl2:
    <<: *node
    environment:
      <<: *environment
      SPRAWL_NODE_ID: node2
      SPRAWL_KAFKA_ADVERTISE_ADDR: "127.0.0.1:19093"
      SPRAWL_KAFKA_ADVERTISED_LISTENERS: DOCKER://sprawl2:9092
    ports:
      - "127.0.0.1:18081:8080"
      - "127.0.0.1:17947:7946"
      - "127.0.0.1:17947:7946/udp"
      - "127.0.0.1:19093:9192"
    volumes: ["data2:/data", "secret:/secret:ro"]

  sprawl3:
    <<: *node
    environment:
      <<: *environment
      SPRAWL_NODE_ID: node3
      SPRAWL_KAFKA_ADVERTISE_ADDR: "127.0.0.1:19094"
      SPRAWL_KAFKA_ADVERTISED_LISTENERS: DOCKER://sprawl3:9092
    ports:
      - "127.0.0.1:18082:8080"
      - "127.0.0.1:17948:7946"
      - "127.0.0.1:17948:7946/udp"
      - "127.0.0.1:19094:9192"
    volumes: ["data3:/data", "secret:/secret:ro"]

  # Generates the cluster secret on the first start.
  secret:
    image: sprawl
    # The group is that of the nodes.
    user: "0:10001"
    entrypoint: [python3, -c]
    command:
      - |
        import os, secrets
        if not os.path.exists("/secret/cluster"):
            with open("/secret/cluster.new", "w") as file:
                file.write(secrets.token_urlsafe(32) + "\n")
            os.rename("/secret/cluster.new", "/secret/cluster")
        # Only the nodes' group may read it.
        os.chown("/secret/cluster", -1, os.getgid())
        os.chmod("/secret/cluster", 0o440)
    healthcheck: { disable: true }
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    volumes: ["secret:/secret"]

  minio:
    # Built from source, which takes a few minutes the first time.
    image: sprawl-minio
    build: ./minio
    command: server /data --console-address :9001
    environment:
      MINIO_ROOT_USER: ${MINIO_ROOT_USER:-minioadmin}
      MINIO_ROOT_PASSWORD: ${MINIO_ROOT_PASSWORD:-minioadmin}
    # Loopback only, because the default password is public.
    ports: ["127.0.0.1:19000:9000", "127.0.0.1:19001:9001"]
    volumes: ["objects:/data"]
    restart: unless-stopped

volumes:
  data1:
  data2:
  data3:
  secret:
  objects:
