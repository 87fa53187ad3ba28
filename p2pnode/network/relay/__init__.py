"""Connections for sites without an open port: relays and proxies, behind `connect.connect`.

A relay joins two WebSockets that both came to it, and copies bytes. It never dials, and knows nothing of networks or
messages: callers run their own TLS from end to end inside the stream.

| module | job |
| --- | --- |
| `connect` | the one function that connects: it races the direct address, the proxy and the relays |
| `failures` | why a way failed, and the remedy |
| `outbound` | a TCP connection out of an institution: proxies and root certificates |
| `client` | a site's side of a relay: call a key, or listen under one |
| `greeting` | the bytes that begin each WebSocket |
| `server`, `seats`, `shared_port` | the relay, its limits, and its port that also serves a node |
| `forwarded` | a caller's address behind a reverse proxy |
| `service` | `p2pnode relay`: its folder and process |
"""
