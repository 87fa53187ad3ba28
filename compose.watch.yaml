# The same, watched by Prometheus, on http://localhost:9090:
#   docker compose -f compose.yaml -f compose.watch.yaml up
# `founder` lets the nodes tell what they do to the private network that they are on; nobody else reaches it. The board for
# Grafana is deploy/grafana/p2pnode.json.
services:
  founder:
    environment: {ADMIN: "0.0.0.0:7001"}
  prometheus:
    image: prom/prometheus:v3.5.0
    logging: {driver: json-file, options: {max-size: 10m}}
    networks: [members, outside]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./deploy/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/alerts.yaml:/etc/prometheus/alerts.yaml:ro

networks:
  outside:
