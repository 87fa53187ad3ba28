# A relay for sites without an open port, on a host that they all reach:
#   RELAY_ADDRESS=relay.example.org:7443 docker compose -f compose.relay.yaml up --detach
# Its URL, for `p2pnode keygen --relay`. It stays the same as long as the volume does:
#   docker compose -f compose.relay.yaml exec relay cat /home/node/relay/url
name: p2pnode-relay

services:
  relay:
    image: p2pnode-relay
    build: {context: ., target: relay}
    command: [relay, /home/node/relay, --listen, "0.0.0.0:7443", --address, "${RELAY_ADDRESS:?set it to HOST:7443}", --hide-token]
    ports: ["7443:7443"]
    volumes: ["relay:/home/node"]
    restart: unless-stopped
    logging: {driver: json-file, options: {max-size: 10m}}
    init: true
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    healthcheck:
      test: [CMD, python, -c, "import http.client as h; c = h.HTTPConnection('127.0.0.1', 7443); c.request('GET', '/healthz'); assert c.getresponse().status == 200"]

volumes: {relay: {}}
