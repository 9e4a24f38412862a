# Made by `cargo xtask docs`; edit the source, not this file.
groups:
  - name: dstack
    rules:
      - alert: KmsNotServing
        expr: "max by (job) (kms_node_ready) unless max by (job) (kms_node_ready == 1 and kms_node_threshold_margin >= 0)"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node of {{ $labels.job }} can release keys."
          remedy: "Run `dstack cluster status`, and start the nodes that are down. Restart no node that runs: without sealing it loses its share."
      - alert: KmsClusterDown
        expr: "max by (job) (up{job=~\"dstack-kms.*\"}) == 0"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus reaches no node of {{ $labels.job }}."
          remedy: "Run `dstack cluster status` to tell an outage from a broken scrape. If the shares are lost, the custodians restore them."
      - alert: KmsNodeDown
        expr: "up{job=~\"dstack-kms.*\"} == 0"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus does not reach {{ $labels.instance }}."
          remedy: "Start the node, or check `node.admin_listen`. Stop no other node meanwhile."
      - alert: KmsNodeNotReady
        expr: "kms_node_ready == 0 unless kms_node_spare == 1"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} runs but releases no keys."
          remedy: "The node's `/readyz` gives the reason; `dstack explain CODE` gives the remedy."
      - alert: KmsNoLeader
        expr: "max by (job) (kms_raft_leader) == 0"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no leader, so nothing is recorded or released."
          remedy: "Bring nodes back until a majority runs and its nodes reach each other."
      - alert: KmsFrequentElections
        expr: "max by (job) (delta(kms_raft_term[15m])) > 5"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} keeps electing new leaders."
          remedy: "Look for a slow disk or lost packets. Between distant regions raise `node.election_min_ms` and `node.election_max_ms`."
      - alert: KmsNoMargin
        expr: "max by (job) (kms_node_alarm{alarm=\"NO_MARGIN\"}) == 1"
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} stops serving if one more holder fails."
          remedy: "Stop no node, and start those that are down."
      - alert: KmsOldSharesKept
        expr: "max by (job) (kms_node_alarm{alarm=\"OLD_SHARES_KEPT\"}) == 1"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Too few holders of {{ $labels.job }} confirmed a new epoch, so refreshes pause."
          remedy: "Read the logs of the nodes that `/status` lists in `resharing.not_live`."
      - alert: KmsOldSharesSuffice
        expr: "max by (job) (kms_node_alarm{alarm=\"OLD_SHARES_SUFFICE\"}) == 1"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Enough holders of one past epoch of {{ $labels.job }} to give the roots have not reported an erasure."
          remedy: "Make sure that their VMs have ended, or replace the roots."
      - alert: KmsRefreshOverdue
        expr: "max by (job) (kms_node_alarm{alarm=\"REFRESH_OVERDUE\"}) == 1"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The shares of {{ $labels.job }} are more than 25 hours old."
          remedy: "Make t + 1 nodes run, and read the logs of those that `/status` lists in `resharing.failing`."
      - alert: KmsBackupUnproved
        expr: "max by (job) (kms_node_alarm{alarm=\"BACKUP_UNPROVED\"}) == 1"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Too few custodians of {{ $labels.job }} have proved the current package within 90 days."
          remedy: "Have them run `dstack custodian prove`."
      - alert: KmsJoinStalled
        expr: "max by (job) (kms_node_alarm{alarm=\"JOIN_STALLED\"}) == 1"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A new seat of {{ $labels.job }} is still empty."
          remedy: "Read the log of its node, or withdraw the seat with `dstack cluster leave`."
      - alert: KmsBuildsMixed
        expr: "max by (job) (kms_node_alarm{alarm=\"BUILDS_MIXED\"}) == 1"
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The nodes of {{ $labels.job }} run different releases, so no collateral can be imported."
          remedy: "Finish the upgrade, or go back on the updated nodes."
      - alert: KmsNoBackup
        expr: "max by (job) (kms_node_backup_counts) == 0"
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} could not be recovered after a total loss."
          remedy: "Name custodians if there are none, and have them run `dstack custodian prove`."
      - alert: KmsClockSkew
        expr: "abs(kms_node_clock_skew_seconds) > 30"
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} is more than 30 s off. A little more, and the node stops serving."
          remedy: "Correct the machine's clock. If all nodes report this, log time stands still: run `dstack cluster status`."
      - alert: KmsCollateralExpiresSoon
        expr: "min by (job) (kms_node_collateral_expires_seconds) < 5 * 86400"
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The collateral of {{ $labels.job }} expires within five days."
          remedy: "Let the nodes reach its publishers, or run `dstack collateral import`."
      - alert: KmsCollateralExpires
        expr: "min by (job) (kms_node_collateral_expires_seconds) < 86400"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The collateral of {{ $labels.job }} expires within a day, or has expired. After that no evidence verifies."
          remedy: "Run `dstack collateral import` now."
      - alert: KmsStateFillsUp
        expr: "max by (job) (kms_node_app_room_used_ratio) > 0.8"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The apps of {{ $labels.job }} use four fifths of their room in the state. When it is full, new apps are refused."
          remedy: "Plan another cluster for further apps. Destroying an old generation frees the room of its keys."
      - alert: KmsAppTcbInGrace
        expr: "max by (job) (kms_node_tcb_apps{standing=\"grace\"}) > 0"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Apps of {{ $labels.job }} run on outdated platforms, and get keys only until their grace period ends."
          remedy: "Update firmware and microcode. `tcb` in `/status` names the apps and the end of the period."
      - alert: KmsNodeTcbInGrace
        expr: "max by (job) (kms_node_tcb_nodes{standing=\"grace\"}) > 0"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Nodes of {{ $labels.job }} run on outdated platforms, and take part only until their grace period ends."
          remedy: "Update firmware and microcode, one node at a time. `tcb` in `/status` names the nodes and the end of the period."
      - alert: KmsServerCertificateExpires
        expr: "kms_node_server_certificate_expires_seconds < 600"
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "The {{ $labels.form }} certificate of {{ $labels.instance }} for dstack's guests is missing or about to expire."
          remedy: "`dstack` in `/status` says what the node waits for. A renewal needs t holders."
      - alert: KmsDiskFillsUp
        expr: "kms_node_disk_full_seconds < 14 * 86400"
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "At the present rate the disk of {{ $labels.instance }} is full within two weeks."
          remedy: "Run `dstack audit archive` and `dstack audit prune`, or enlarge the disk."
      - alert: KmsDiskAlmostFull
        expr: "kms_node_disk_free_bytes < 256 * 1024 * 1024"
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has less than 256 MiB of free disk. A node ends when its disk is full."
          remedy: "Free space now: `dstack audit archive` and `dstack audit prune`."
      - alert: KmsSlowReleases
        expr: "histogram_quantile(0.99, sum by (job, le) (rate(kms_actors_stage_seconds_bucket{stage=\"total\"}[10m]))) > 2"
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "More than 1 % of the key requests at {{ $labels.job }} take over 2 s."
          remedy: "The dashboard's stages show where the time goes; `record` is the disks and the network of a majority."
      - alert: KmsAuthorityFails
        expr: "increase(kms_actors_authority_total{outcome=\"error\"}[1h]) > 0 or (kms_actors_authority_total{outcome=\"error\"} > 0 unless kms_actors_authority_total{outcome=\"error\"} offset 1h)"
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} got no valid answer from its authority."
          remedy: "Bring the authority back before the leases of earlier approvals end. `dstack cluster status` shows its state."
      - alert: KmsChainProviderDeviates
        expr: "increase(kms_authority_provider_total{outcome=\"deviates\"}[1h]) > 0 or (kms_authority_provider_total{outcome=\"deviates\"} > 0 unless kms_authority_provider_total{outcome=\"deviates\"} offset 1h)"
        labels:
          severity: warning
        annotations:
          summary: "The provider {{ $labels.host }} of {{ $labels.instance }} contradicted the others, or gave a false proof."
          remedy: "A reorganisation can cause this once. If it repeats, replace the provider."
      - alert: KmsChainStale
        expr: "increase(kms_actors_chain_views_total{outcome=\"CHAIN_STALE\"}[1h]) > 0 or (kms_actors_chain_views_total{outcome=\"CHAIN_STALE\"} > 0 unless kms_actors_chain_views_total{outcome=\"CHAIN_STALE\"} offset 1h)"
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} found no recent block of the chain, and refused the apps of the contract meanwhile."
          remedy: "`dstack chain show` has the state of each node's providers. Check the node's clock too."
      - alert: KmsChainRewritten
        expr: "increase(kms_actors_chain_views_total{outcome=\"CHAIN_REWRITTEN\"}[1h]) > 0 or (kms_actors_chain_views_total{outcome=\"CHAIN_REWRITTEN\"} > 0 unless kms_actors_chain_views_total{outcome=\"CHAIN_REWRITTEN\"} offset 1h)"
        labels:
          severity: critical
        annotations:
          summary: "The providers of {{ $labels.instance }} have replaced a block that was settled."
          remedy: "Find out whether the chain or the providers did. Operators accept a new history with `dstack chain set`."
      - alert: KmsChainCallWaits
        expr: "max by (job, function) (kms_authority_waiting_calls) > 0"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A call of {{ $labels.function }} waits for its delay in the contracts of {{ $labels.job }}."
          remedy: "Read it with `dstack chain show`. If nobody intended it, the guardian runs `dstack chain propose cancel`."
      - alert: KmsHeadDeviates
        expr: "increase(kms_node_head_deviations_total[1h]) > 0 or (kms_node_head_deviations_total > 0 unless kms_node_head_deviations_total offset 1h)"
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} saw a signed tree head that contradicts its log. A node may have forked it."
          remedy: "Keep the data folders and logs of all nodes; the node's log names the signer. Revoke that node."
      - alert: KmsSignerMisbehaved
        expr: "increase(kms_actors_signers_misbehaved_total[1h]) > 0 or (kms_actors_signers_misbehaved_total > 0 unless kms_actors_signers_misbehaved_total offset 1h)"
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} got a wrong message while signing with root {{ $labels.root }}."
          remedy: "The node's log names the sender. Revoke and replace that node, and do not restart this one before."
      - alert: KmsWrongPartials
        expr: "increase(kms_actors_wrong_partials_total[1h]) > 0 or (kms_actors_wrong_partials_total > 0 unless kms_actors_wrong_partials_total offset 1h)"
        labels:
          severity: critical
        annotations:
          summary: "A holder sent {{ $labels.instance }} a wrong partial."
          remedy: "The node's log names the holder. Revoke and replace that node."
      - alert: KmsAgentGotWrongPartials
        expr: "increase(kms_client_bad_partials_total[1h]) > 0 or (kms_client_bad_partials_total > 0 unless kms_client_bad_partials_total offset 1h)"
        labels:
          severity: critical
        annotations:
          summary: "The agent {{ $labels.instance }} got a wrong partial from a holder or from the node that relayed it."
          remedy: "The agent's log names the holder. Revoke it if the fault recurs through other nodes, and otherwise the relay."
      - alert: KmsAppKeyReplaced
        expr: "increase(kms_node_app_keys_replaced_total[1h]) > 0 or (kms_node_app_keys_replaced_total > 0 unless kms_node_app_keys_replaced_total offset 1h)"
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} saw an app replace its signed key. A node lied at the app's first release in legacy mode."
          remedy: "The node's log names the app and the liar. Revoke that node, and tell those who trusted the old key."
      - alert: KmsFalseEnvKey
        expr: "increase(kms_node_false_env_keys_total[1h]) > 0 or (kms_node_false_env_keys_total > 0 unless kms_node_false_env_keys_total offset 1h)"
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} found an app's published env key to be false."
          remedy: "Revoke the node that the log names, and run `dstack policy forget-keys`. Deploy new secrets under a new app id."
      - alert: KmsCertificateParserPanicked
        expr: "increase(kms_ratls_parser_panics_total[1h]) > 0 or (kms_ratls_parser_panics_total > 0 unless kms_ratls_parser_panics_total offset 1h)"
        labels:
          severity: warning
        annotations:
          summary: "A certificate made a parser of {{ $labels.instance }} panic. Only that connection was refused."
          remedy: "Report it with the log, as SECURITY.md describes."
      - alert: KmsGuardedParserPanicked
        expr: "increase(kms_runtime_guarded_panics_total[1h]) > 0 or (kms_runtime_guarded_panics_total > 0 unless kms_runtime_guarded_panics_total offset 1h)"
        labels:
          severity: warning
        annotations:
          summary: "Foreign bytes made a parser of {{ $labels.instance }} panic. Only that request was refused."
          remedy: "Report it with the log, as SECURITY.md describes."
      - alert: KmsLogLinesDropped
        expr: "increase(kms_runtime_log_lines_dropped_total[1h]) > 0 or (kms_runtime_log_lines_dropped_total > 0 unless kms_runtime_log_lines_dropped_total offset 1h)"
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} dropped log lines, because their reader is too slow."
          remedy: "Mend whatever reads its standard error, or lower the log level."
      - alert: KmsCannotAccept
        expr: "increase(kms_ratls_accept_errors_total[1h]) > 0 or (kms_ratls_accept_errors_total > 0 unless kms_ratls_accept_errors_total offset 1h)"
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} failed to accept connections."
          remedy: "Raise the process's limit of open files."
