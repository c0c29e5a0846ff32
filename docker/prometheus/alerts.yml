# Alert rules: severity "page" is urgent, "ticket" can wait. Tested by tests/acceptance/faults/test_prometheus.py.
# Laptops, batch jobs and other intermittent hosts may sleep or end without an alert.
groups:
  - name: meshnode
    rules:
      # A sleeping host exports nothing, so its last value is repeated for as long as it is a scrape target.
      - record: instance:meshnode_intermittent:last
        expr: >-
          meshnode_intermittent
          or (last_over_time(instance:meshnode_intermittent:last[1d]) and on (job, instance) up)
      - alert: MeshnodeDown
        expr: up{job="meshnode"} == 0 unless on (job, instance) instance:meshnode_intermittent:last == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          action: "Check the process and the end of its log. The mesh continues without it."
      - alert: MeshnodeNoLeader
        expr: meshnode_raft_has_leader == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has no leader: variables can't be changed"
          action: "Run meshnode status on several nodes and check that a majority of voters is alive and connected."
      - alert: MeshnodeLogFailed
        expr: meshnode_wal_failed == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} can't write its log"
          action: "The disk is full or broken. Free space or replace it, then restart the node; it will catch up."
      - alert: MeshnodeDiskFull
        expr: meshnode_disk_full == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has a full or nearly full disk: jobs stop, and runs may not be saved"
          action: "meshnode health names the disk. Free space, or take a backup to another disk and use meshnode runs prune."
      - alert: MeshnodeMembersDead
        expr: meshnode_servers{state="dead"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value }} servers dead for 5 minutes"
          action: "List them with meshnode members, then restart them or let them expire."
      - alert: MeshnodeVoterDown
        # Laptops vote only in a mesh without a server.
        expr: max(meshnode_raft_voters_down unless on (job, instance) meshnode_intermittent == 1) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} voters have been down for 15 minutes, so the mesh tolerates fewer failures"
          action: "meshnode health names them. Restart them, or add a server to replace them."
      - alert: MeshnodeNoFailureTolerance
        # A mesh with one voter never tolerates a failure, and needs no alert for that.
        expr: >-
          count(meshnode_raft_failure_tolerance == 0 and meshnode_raft_voters_down > 0
          unless on (job, instance) meshnode_intermittent == 1) > 0
        for: 1h
        labels: {severity: page}
        annotations:
          summary: "For an hour, one more failed voter would have stopped all writes"
          action: "meshnode health names the voters that are down. Restart them, or add a server to replace them."
      - alert: MeshnodeCertificateExpires
        expr: meshnode_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: the {{ $labels.kind }} certificate expires within 30 days"
          action: "meshnode health gives the date, and says how to renew it."
      - alert: MeshnodeLeaderChangesOften
        expr: increase(meshnode_raft_leader_changes_total[10m]) > 4
        labels: {severity: ticket}
        annotations:
          summary: "The leader changed {{ $value }} times in 10 minutes as seen by {{ $labels.instance }}"
          action: "Likely causes are CPU starvation, a slow disk or a bad link. Compare meshnode_wal_fsync_duration_seconds of the voters."
      - alert: MeshnodeDiskSlow
        expr: histogram_quantile(0.99, rate(meshnode_wal_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: p99 fsync latency is over 250 ms"
          action: "Every write waits for a majority of disks: move the data directory to a faster one."
      - alert: MeshnodeProposalsFail
        expr: rate(meshnode_raft_proposals_failed_total[5m]) > 0.1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: writes are failing"
          action: "Run meshnode health and check that the node can reach a majority of voters."
      - alert: MeshnodeChannelDrops
        # Telemetry is lossy by design.
        expr: sum by (instance, channel, reason) (rate(meshnode_channel_dropped_total{channel!="telemetry"}[5m])) > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} drops {{ $labels.channel }} messages: {{ $labels.reason }}"
          action: "A peer cannot keep up: add nodes or workers, or reduce concurrency."
      - alert: MeshnodeWorkerGivenUp
        expr: meshnode_worker_given_up > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} stopped restarting {{ $value }} workers that crashed too often"
          action: "The node's log has each worker's last output. Fix the program, then restart the node."
      - alert: MeshnodeExamplesFail
        expr: >-
          rate(meshnode_eval_examples_total{status="failed"}[10m])
          / ignoring(status) sum without (status) (rate(meshnode_eval_examples_total[10m])) > 0.2
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: more than a fifth of the examples fail"
          action: "meshnode tap --filter 'task error' shows the failures."
      - alert: MeshnodeModelFails
        expr: >-
          rate(meshnode_lm_requests_total{status="failed"}[10m])
          / ignoring(status) sum without (status) (rate(meshnode_lm_requests_total[10m])) > 0.2
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: more than a fifth of the requests to {{ $labels.model }} fail"
          action: "meshnode health shows the last error. Check the endpoint, API key and rate limit."
      - alert: MeshnodeModelGone
        expr: max by (model) (meshnode_model_up) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "No server for model {{ $labels.model }} is responding"
          action: "Run meshnode doctor to probe each server. Calls fail after waiting 20 seconds."
      - alert: MeshnodeModelServerFails
        expr: meshnode_model_up == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: the server for model {{ $labels.model }} is not responding"
          action: "Run meshnode doctor. Calls fail over to other nodes that serve the model."
      - alert: MeshnodeModelCrowded
        expr: sum by (model) (meshnode_model_in_flight) > 2 * sum by (model) (meshnode_model_places)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Calls to the model {{ $labels.model }} are queuing: load is over twice its capacity"
          action: "Serve it on another node, or raise `parallel` if its servers have spare capacity."
      - alert: MeshnodeRoleDown
        expr: max by (role) (meshnode_role_up) == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "The role {{ $labels.role }} is not running on any node"
          action: "meshnode ecosystems shows why it exits. Fix the cause, then run: meshnode ecosystems restart {{ $labels.role }}"
      - alert: MeshnodeRunStuck
        expr: meshnode_detached_run_wait_seconds > 600
        for: 1m # a laptop that has just woken has waited long, too
        labels: {severity: ticket}
        annotations:
          summary: "A detached run on {{ $labels.instance }} has waited for over 10 minutes without progress"
          action: "meshnode runs status shows what it is waiting for."
      - alert: MeshnodeRunStranded
        expr: max(meshnode_detached_runs_stranded) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "No node has continued {{ $value }} detached runs for 10 minutes"
          action: "meshnode runs status shows why. Start a node that has a copy."
