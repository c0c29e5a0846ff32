# promtool test rules alerts_test.yml: each alert fires when it should, and stays silent when all is well.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - {series: 'up{job="meshnode", instance="a"}', values: "1 0x40"}
      - {series: 'meshnode_raft_has_leader{instance="a"}', values: "1x4 0x40"}
      - {series: 'meshnode_wal_failed{instance="a"}', values: "0x4 1x40"}
      - {series: 'meshnode_disk_full{instance="a"}', values: "0x4 1x40"}
      - {series: 'meshnode_disk_full{instance="b"}', values: "0x30 1 1 0x10"}
      - {series: 'meshnode_servers{instance="a", state="dead"}', values: "0x4 1x40"}
      - {series: 'meshnode_worker_given_up{instance="a"}', values: "0x4 1x40"}
      - {series: 'meshnode_raft_leader_changes_total{instance="a"}', values: "0+1x44"}
    alert_rule_test:
      - {eval_time: 15s, alertname: MeshnodeDown, exp_alerts: []}
      - {eval_time: 1m, alertname: MeshnodeNoLeader, exp_alerts: []}
      - {eval_time: 2m, alertname: MeshnodeMembersDead, exp_alerts: []}
      - eval_time: 8m
        alertname: MeshnodeDown
        exp_alerts:
          - exp_labels: {severity: page, job: meshnode, instance: a}
            exp_annotations:
              summary: "a is not responding"
              action: "Check the process and the end of its log. The mesh continues without it."
      - eval_time: 8m
        alertname: MeshnodeNoLeader
        exp_alerts:
          - exp_labels: {severity: page, instance: a}
            exp_annotations:
              summary: "a has no leader: variables can't be changed"
              action: "Run meshnode status on several nodes and check that a majority of voters is alive and connected."
      - eval_time: 8m
        alertname: MeshnodeLogFailed
        exp_alerts:
          - exp_labels: {severity: page, instance: a}
            exp_annotations:
              summary: "a can't write its log"
              action: "The disk is full or broken. Free space or replace it, then restart the node; it will catch up."
      - eval_time: 8m
        alertname: MeshnodeDiskFull
        exp_alerts:
          - exp_labels: {severity: page, instance: a}
            exp_annotations:
              summary: "a has a full or nearly full disk: jobs stop, and runs may not be saved"
              action: "meshnode health names the disk. Free space, or take a backup to another disk and use meshnode runs prune."
      - eval_time: 8m
        alertname: MeshnodeMembersDead
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, state: dead}
            exp_annotations:
              summary: "a has seen 1 servers dead for 5 minutes"
              action: "List them with meshnode members, then restart them or let them expire."
      - eval_time: 8m
        alertname: MeshnodeWorkerGivenUp
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "a stopped restarting 1 workers that crashed too often"
              action: "The node's log has each worker's last output. Fix the program, then restart the node."
  - interval: 15s
    input_series:
      - {series: 'up{job="meshnode", instance="a"}', values: "1x60"}
      - {series: 'meshnode_raft_has_leader{instance="a"}', values: "1x60"}
      - {series: 'meshnode_servers{instance="a", state="dead"}', values: "0x60"}
      - {series: 'meshnode_raft_leader_changes_total{instance="a"}', values: "1x60"}
      - {series: 'meshnode_raft_proposals_failed_total{instance="a"}', values: "0x60"}
      - {series: 'meshnode_channel_dropped_total{instance="a", channel="telemetry", reason="oldest"}', values: "0+500x60"}
      - {series: 'meshnode_channel_dropped_total{instance="b", channel="inference", reason="late"}', values: "0+500x60"}
      - {series: 'meshnode_eval_examples_total{instance="a", status="ok"}', values: "0+10x60"}
      - {series: 'meshnode_eval_examples_total{instance="a", status="failed"}', values: "0+1x60"}
      - {series: 'meshnode_eval_examples_total{instance="b", status="ok"}', values: "0+10x60"}
      - {series: 'meshnode_eval_examples_total{instance="b", status="failed"}', values: "0+10x60"}
      - {series: 'meshnode_lm_requests_total{instance="a", model="tiny", status="ok"}', values: "0+10x60"}
      - {series: 'meshnode_lm_requests_total{instance="a", model="tiny", status="failed"}', values: "0+1x60"}
      - {series: 'meshnode_lm_requests_total{instance="b", model="tiny", status="ok"}', values: "0+10x60"}
      - {series: 'meshnode_lm_requests_total{instance="b", model="tiny", status="failed"}', values: "0+10x60"}
    alert_rule_test:
      - {eval_time: 14m, alertname: MeshnodeDown, exp_alerts: []}
      - {eval_time: 14m, alertname: MeshnodeNoLeader, exp_alerts: []}
      - {eval_time: 14m, alertname: MeshnodeMembersDead, exp_alerts: []}
      - {eval_time: 14m, alertname: MeshnodeLeaderChangesOften, exp_alerts: []}
      - {eval_time: 14m, alertname: MeshnodeProposalsFail, exp_alerts: []}
      - eval_time: 14m
        alertname: MeshnodeChannelDrops
        exp_alerts:
          - exp_labels: {severity: ticket, instance: b, channel: inference, reason: late}
            exp_annotations:
              summary: "b drops inference messages: late"
              action: "A peer cannot keep up: add nodes or workers, or reduce concurrency."
      - eval_time: 14m
        alertname: MeshnodeExamplesFail
        exp_alerts:
          - exp_labels: {severity: ticket, instance: b}
            exp_annotations:
              summary: "b: more than a fifth of the examples fail"
              action: "meshnode tap --filter 'task error' shows the failures."
      - eval_time: 14m
        alertname: MeshnodeModelFails
        exp_alerts:
          - exp_labels: {severity: ticket, instance: b, model: tiny}
            exp_annotations:
              summary: "b: more than a fifth of the requests to tiny fail"
              action: "meshnode health shows the last error. Check the endpoint, API key and rate limit."
  - interval: 15s
    input_series:
      - {series: 'meshnode_model_up{instance="a", model="small"}', values: "1x4 0x60"}
      - {series: 'meshnode_model_up{instance="b", model="small"}', values: "1x30 0x34"}
      - {series: 'meshnode_model_in_flight{instance="a", model="small"}', values: "0x64"}
      - {series: 'meshnode_model_in_flight{instance="b", model="small"}', values: "20x64"}
      - {series: 'meshnode_model_places{instance="a", model="small"}', values: "4x64"}
      - {series: 'meshnode_model_places{instance="b", model="small"}', values: "4x64"}
    alert_rule_test:
      - {eval_time: 7m, alertname: MeshnodeModelGone, exp_alerts: []} # the other node's server answers
      - {eval_time: 5m, alertname: MeshnodeModelCrowded, exp_alerts: []}
      - eval_time: 7m
        alertname: MeshnodeModelServerFails
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, model: small}
            exp_annotations:
              summary: "a: the server for model small is not responding"
              action: "Run meshnode doctor. Calls fail over to other nodes that serve the model."
      - eval_time: 10m
        alertname: MeshnodeModelGone
        exp_alerts:
          - exp_labels: {severity: page, model: small}
            exp_annotations:
              summary: "No server for model small is responding"
              action: "Run meshnode doctor to probe each server. Calls fail after waiting 20 seconds."
      - eval_time: 12m
        alertname: MeshnodeModelCrowded
        exp_alerts:
          - exp_labels: {severity: ticket, model: small}
            exp_annotations:
              summary: "Calls to the model small are queuing: load is over twice its capacity"
              action: "Serve it on another node, or raise `parallel` if its servers have spare capacity."
  - interval: 15s
    input_series:
      - {series: 'meshnode_role_up{instance="a", role="inference.cache"}', values: "1x4 0x60"}
      - {series: 'meshnode_role_up{instance="b", role="inference.cache"}', values: "1x30 0x34"}
    alert_rule_test:
      - {eval_time: 7m, alertname: MeshnodeRoleDown, exp_alerts: []} # the other node has it
      - eval_time: 11m
        alertname: MeshnodeRoleDown
        exp_alerts:
          - exp_labels: {severity: ticket, role: inference.cache}
            exp_annotations:
              summary: "The role inference.cache is not running on any node"
              action: "meshnode ecosystems shows why it exits. Fix the cause, then run: meshnode ecosystems restart inference.cache"
  - interval: 1m
    input_series:
      - {series: 'meshnode_detached_run_wait_seconds{instance="a"}', values: "0+60x15"}
      - {series: 'meshnode_detached_runs_stranded{instance="a"}', values: "0 2 0 2x12"}
      - {series: 'meshnode_detached_runs_stranded{instance="b"}', values: "0 2 0 2x12"}
    alert_rule_test:
      - {eval_time: 9m, alertname: MeshnodeRunStuck, exp_alerts: []}
      - {eval_time: 12m, alertname: MeshnodeRunStranded, exp_alerts: []} # the first was a takeover
      - eval_time: 12m
        alertname: MeshnodeRunStuck
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "A detached run on a has waited for over 10 minutes without progress"
              action: "meshnode runs status shows what it is waiting for."
      - eval_time: 14m
        alertname: MeshnodeRunStranded
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: "No node has continued 2 detached runs for 10 minutes"
              action: "meshnode runs status shows why. Start a node that has a copy."
  - name: a laptop sleeps for 80 minutes, then a server fails
    interval: 1m
    input_series:
      - {series: 'up{job="meshnode", instance="laptop"}', values: "1x9 0x90"}
      - {series: 'meshnode_intermittent{job="meshnode", instance="laptop"}', values: "1x9 stale"}
      - {series: 'up{job="meshnode", instance="server"}', values: "1x90 0x10"}
      - {series: 'meshnode_intermittent{job="meshnode", instance="server"}', values: "0x90 stale"}
      - {series: 'meshnode_members{job="meshnode", instance="server", state="dead"}', values: "0x9 1x90"}
      - {series: 'meshnode_servers{job="meshnode", instance="server", state="dead"}', values: "0x90"}
      # In a mesh of laptops, the sleeping one is a voter.
      - {series: 'meshnode_intermittent{job="meshnode", instance="awake"}', values: "1x100"}
      - {series: 'meshnode_raft_voters_down{job="meshnode", instance="awake"}', values: "0x9 1x90"}
      - {series: 'meshnode_raft_failure_tolerance{job="meshnode", instance="awake"}', values: "1x9 0x90"}
    promql_expr_test:
      - {expr: "count_over_time(ALERTS[89m])", eval_time: 89m, exp_samples: []}
    alert_rule_test:
      - eval_time: 95m
        alertname: MeshnodeDown
        exp_alerts:
          - exp_labels: {severity: page, job: meshnode, instance: server}
            exp_annotations:
              summary: "server is not responding"
              action: "Check the process and the end of its log. The mesh continues without it."
  - interval: 1m
    input_series:
      - {series: 'meshnode_raft_voters_down{instance="a"}', values: "1x5 0x3 1x80"}
      - {series: 'meshnode_raft_failure_tolerance{instance="a"}', values: "0x5 1x3 0x80"}
      - {series: 'meshnode_certificate_expiry_timestamp_seconds{instance="a", kind="tls"}', values: "2593800x80"}
    alert_rule_test:
      - {eval_time: 20m, alertname: MeshnodeVoterDown, exp_alerts: []} # the first was a reboot
      - {eval_time: 20m, alertname: MeshnodeCertificateExpires, exp_alerts: []}
      - {eval_time: 65m, alertname: MeshnodeNoFailureTolerance, exp_alerts: []}
      - eval_time: 30m
        alertname: MeshnodeVoterDown
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: "1 voters have been down for 15 minutes, so the mesh tolerates fewer failures"
              action: "meshnode health names them. Restart them, or add a server to replace them."
      - eval_time: 75m
        alertname: MeshnodeNoFailureTolerance
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "For an hour, one more failed voter would have stopped all writes"
              action: "meshnode health names the voters that are down. Restart them, or add a server to replace them."
      - eval_time: 40m
        alertname: MeshnodeCertificateExpires
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, kind: tls}
            exp_annotations:
              summary: "a: the tls certificate expires within 30 days"
              action: "meshnode health gives the date, and says how to renew it."
