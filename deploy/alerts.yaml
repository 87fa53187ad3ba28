# Alerts for the operators of a network, on what its nodes report at /metrics. Causes and remedies of each are in
# docs/reference/alerts.md. Severity: act now on `critical`, within a day on `warning`; `info` needs a decision.
groups:
  - name: p2pnode
    rules:
      - alert: P2PNodeDown
        expr: avg_over_time(up{job="p2pnode"}[10m]) < 0.5
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The node at {{ $labels.instance }} does not answer, or crashes again and again."
          runbook: docs/reference/alerts.md#p2pnodedown
      - alert: P2PNodeNoProgress
        expr: >-
          (changes(p2pnode_step[10m]) == 0
          and on (instance) (p2pnode_step < p2pnode_steps or p2pnode_peer_awaited == 1)
          unless (p2pnode_computing_seconds > 0 and p2pnode_computing_seconds < 3600))
          * on (instance) group_left (node) p2pnode_node_info
        for: 20m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has finished no step for half an hour."
          runbook: docs/reference/alerts.md#p2pnodenoprogress
      - alert: P2PNodeFaultBudgetUsed
        expr: >-
          (count by (instance) (
          p2pnode_peer_connected == 0 or p2pnode_peer_late_seconds > 3600
          or p2pnode_peer_banned == 1 or p2pnode_peer_evidence == 1)
          >= on (instance) p2pnode_tolerated_members
          and on (instance) p2pnode_step < p2pnode_steps)
          * on (instance) group_left (node) p2pnode_node_info
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.node }} counts {{ $value }} members away, banned or proven to lie, and the network tolerates no
            more.
          runbook: docs/reference/alerts.md#p2pnodefaultbudgetused
      - alert: P2PNodeDiskNearlyFull
        expr: >-
          (p2pnode_disk_free_bytes < p2pnode_disk_needed_bytes) * on (instance) group_left (node) p2pnode_node_info
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has {{ $value | humanize1024 }}B of disk left. It halts when the disk is full."
          runbook: docs/reference/alerts.md#p2pnodedisknearlyfull
      - alert: P2PNodeMiscalculates
        expr: (p2pnode_miscalculations_total > 0) * on (instance) group_left (node) p2pnode_node_info
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has miscalculated {{ $value }} of this run's rounds. Its hardware may be faulty."
          runbook: docs/reference/alerts.md#p2pnodemiscalculates
      - alert: P2PNodeMemberLate
        expr: (p2pnode_peer_late_seconds > 3600) * on (instance) group_left (node) p2pnode_node_info
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has received no vector of {{ $labels.peer }} for {{ $value | humanizeDuration }}."
          runbook: docs/reference/alerts.md#p2pnodememberlate
      - alert: P2PNodeSiteUnused
        expr: >-
          (p2pnode_counted_by_peers_ratio < 0.25 or p2pnode_weight_at_peers_ratio < 0.33)
          * on (instance) group_left (node) p2pnode_node_info
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The data of {{ $labels.node }} hardly shape the model of its peers."
          runbook: docs/reference/alerts.md#p2pnodesiteunused
      - alert: P2PNodeMemberMisbehaves
        expr: >-
          (p2pnode_peer_evidence == 1 or max_over_time(p2pnode_peer_banned[1h]) == 1)
          * on (instance) group_left (node) p2pnode_node_info
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has banned {{ $labels.peer }}, or has a proof that it equivocated."
          runbook: docs/reference/alerts.md#p2pnodemembermisbehaves
      - alert: P2PNodeChangeProposed
        expr: (p2pnode_proposals{approved="no"} > 0) * on (instance) group_left (node) p2pnode_node_info
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "Members propose a change of the network that {{ $labels.node }} has not approved."
          runbook: docs/reference/alerts.md#p2pnodechangeproposed
