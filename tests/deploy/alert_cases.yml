# What each alert makes of series of numbers; see test_observability.py.
rule_files: [../../compose/observability/alerts.yml]
evaluation_interval: 10s

tests:
  - name: a healthy fleet is left alone
    interval: 10s
    input_series:
      - {series: 'up{job="synchronizer", instance="a"}', values: "1x120"}
      - {series: 'diloco_leader{job="synchronizer", instance="a"}', values: "1x120"}
      - {series: 'diloco_leader{job="synchronizer", instance="b"}', values: "0x120"}
      - {series: 'diloco_run_state{job="synchronizer", instance="a", state="running"}', values: "1x120"}
      - {series: 'diloco_round_age_seconds{job="synchronizer", instance="a"}', values: "1x120"}
      - {series: 'diloco_pace_seconds{job="synchronizer", instance="a", part="opening"}', values: "1x120"}
      - {series: 'diloco_round_contributions_total{job="synchronizer", instance="a"}', values: "0+38x120"}
      - {series: 'diloco_round_live_total{job="synchronizer", instance="a"}', values: "0+40x120"}
      - {series: 'diloco_inner_steps_per_merge_sum{job="synchronizer", instance="a"}', values: "0+240x120"}
      - {series: 'diloco_inner_steps_per_merge_count{job="synchronizer", instance="a"}', values: "0+10x120"}
      - {series: 'diloco_sync_interval{job="synchronizer", instance="a"}', values: "24x120"}
      - {series: 'diloco_pushes_total{job="synchronizer", instance="a", outcome="accepted", reason=""}', values: "0+38x120"}
      - {series: 'diloco_pushes_total{job="synchronizer", instance="a", outcome="dropped", reason="TOO_LATE"}', values: "0+2x120"}
      - {series: 'diloco_standbys_in_sync{job="synchronizer", instance="a"}', values: "1x120"}
      - {series: 'diloco_store_up{job="synchronizer", instance="a"}', values: "1x120"}
      - {series: 'diloco_shard_up{job="synchronizer", instance="a", shard="0", address="s:1"}', values: "1x112 0x1 1x6"}
      - {series: 'diloco_membership_up{job="synchronizer", instance="a"}', values: "1x120"}
      - {series: 'diloco_lease_keeper_up{job="synchronizer", instance="b"}', values: "1x120"}
      - {series: 'diloco_heartbeat_age_seconds{job="synchronizer", instance="a", learner="x"}', values: "1x120"}
      - {series: 'diloco_learner_online{job="learner", instance="x", learner="x"}', values: "1x120"}
      - {series: 'diloco_learner_steps_total{job="learner", instance="x", learner="x"}', values: "0+10x120"}
    alert_rule_test:
      - {eval_time: 19m, alertname: DilocoNoLeader, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoTwoLeaders, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoSynchronizerDown, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoNoRounds, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoLowParticipation, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoMeasuredHOff, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoPushesRefused, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoPushesLate, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoLearnerSilent, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoStoreFailing, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoShardMissing, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoRedisUnreachable, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoNoStandbyInSync, exp_alerts: []}
      - {eval_time: 19m, alertname: DilocoLearnerOffline, exp_alerts: []}

  - name: a shard of the standby is missing
    interval: 10s
    input_series:
      - {series: 'diloco_shard_up{job="synchronizer", instance="b", shard="0", address="s:1"}', values: "1x30"}
      - {series: 'diloco_shard_up{job="synchronizer", instance="b", shard="1", address="s:2"}', values: "0x30"}
    alert_rule_test:
      - eval_time: 1m
        alertname: DilocoShardMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: synchronizer, instance: b, shard: "1", address: "s:2"}
            exp_annotations:
              summary: Shard 1 at s:2 is down or failing, so b cannot merge.
              runbook_url: docs/operations.md#dilocoshardmissing

  - name: one shard hangs, and another is slow
    interval: 10s
    input_series:
      - {series: 'diloco_shard_stalled_seconds{job="synchronizer", instance="a", shard="0", address="s:1"}', values: "0x30"}
      - {series: 'diloco_shard_stalled_seconds{job="synchronizer", instance="a", shard="1", address="s:2"}', values: "0 6+10x30"}
      - {series: 'diloco_shard_slowdown{job="synchronizer", instance="a", shard="0", address="s:1"}', values: "0.75x30"}
      - {series: 'diloco_shard_slowdown{job="synchronizer", instance="a", shard="1", address="s:2"}', values: "0x30"}
      - {series: 'diloco_warning_age_seconds{job="synchronizer", instance="a", reason="SHARD_STALLED"}', values: "0+10x30"}
    alert_rule_test:
      - eval_time: 20s
        alertname: DilocoShardStalled
        exp_alerts:
          - exp_labels: {severity: critical, job: synchronizer, instance: a, shard: "1", address: "s:2"}
            exp_annotations:
              summary: Shard 1 at s:2 does not finish its work, so a cannot store rounds.
              runbook_url: docs/operations.md#dilocoshardstalled
      - {eval_time: 50s, alertname: DilocoShardSlow, exp_alerts: []}
      - eval_time: 1m
        alertname: DilocoShardSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, shard: "0", address: "s:1"}
            exp_annotations:
              summary: Shard 0 at s:1 costs the rounds 75% of their pace.
              runbook_url: docs/operations.md#dilocoshardslow
      - {eval_time: 1m, alertname: DilocoRunWarning, exp_alerts: []}

  - name: one standby is slow, and another was dropped
    interval: 10s
    input_series:
      - {series: 'diloco_standby_slowdown{job="synchronizer", instance="a", standby="b"}', values: "0.86x30"}
      - {series: 'diloco_standby_slowdown{job="synchronizer", instance="a", standby="c"}', values: "0x30"}
      - {series: 'diloco_standby_dropped{job="synchronizer", instance="a", standby="b"}', values: "0x30"}
      - {series: 'diloco_standby_dropped{job="synchronizer", instance="a", standby="c"}', values: "1x30"}
    alert_rule_test:
      - {eval_time: 50s, alertname: DilocoStandbySlow, exp_alerts: []}
      - eval_time: 1m
        alertname: DilocoStandbySlow
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, standby: b}
            exp_annotations:
              summary: Standby b costs the rounds 86% of their pace.
              runbook_url: docs/operations.md#dilocostandbyslow
      - eval_time: 1m
        alertname: DilocoStandbyDropped
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, standby: c}
            exp_annotations:
              summary: Standby c was dropped for being slow, and cannot take over.
              runbook_url: docs/operations.md#dilocostandbydropped

  - name: nobody leads
    interval: 10s
    input_series:
      - {series: 'diloco_leader{job="synchronizer", instance="b"}', values: "0x30"}
    alert_rule_test:
      - eval_time: 1m
        alertname: DilocoNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: synchronizer}
            exp_annotations:
              summary: There is no leader. Learners keep training, but nothing is merged.
              runbook_url: docs/operations.md#diloconoleader

  - name: no synchronizer is there to be scraped
    interval: 10s
    input_series:
      - {series: 'up{job="synchronizer", instance="a"}', values: "0x30"}
    alert_rule_test:
      - eval_time: 1m
        alertname: DilocoNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: There is no leader. Learners keep training, but nothing is merged.
              runbook_url: docs/operations.md#diloconoleader
      - eval_time: 2m
        alertname: DilocoSynchronizerDown
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a}
            exp_annotations:
              summary: a does not answer.
              runbook_url: docs/operations.md#dilocosynchronizerdown

  - name: two say that they lead
    interval: 10s
    input_series:
      - {series: 'diloco_leader{job="synchronizer", instance="a"}', values: "1x30"}
      - {series: 'diloco_leader{job="synchronizer", instance="b"}', values: "1x30"}
    alert_rule_test:
      - eval_time: 1m
        alertname: DilocoTwoLeaders
        exp_alerts:
          - exp_labels: {severity: critical, job: synchronizer}
            exp_annotations:
              summary: 2 synchronizers of synchronizer claim to be the leader.
              runbook_url: docs/operations.md#dilocotwoleaders

  - name: rounds stop while the fleet runs, and a run that is complete has none
    interval: 10s
    input_series:
      - {series: 'diloco_round_age_seconds{job="synchronizer", instance="a"}', values: "0+10x60"}
      - {series: 'diloco_pace_seconds{job="synchronizer", instance="a", part="opening"}', values: "5x60"}
      - {series: 'diloco_run_state{job="synchronizer", instance="a", state="running"}', values: "1x30 0x30"}
    alert_rule_test:
      - {eval_time: 90s, alertname: DilocoNoRounds, exp_alerts: []}
      - eval_time: 4m
        alertname: DilocoNoRounds
        exp_alerts:
          - exp_labels: {severity: critical, job: synchronizer, instance: a}
            exp_annotations:
              summary: No round for 4m 0s.
              runbook_url: docs/operations.md#diloconorounds
      - {eval_time: 9m, alertname: DilocoNoRounds, exp_alerts: []}

  - name: two leaders crash in turn at the same round, and neither lives long
    interval: 10s
    input_series:
      - {series: 'diloco_global_step{job="synchronizer", instance="a"}', values: "0+10x3 30 _ 30 _ 30 _ 30 _ 30 _ 30 _"}
      - {series: 'diloco_global_step{job="synchronizer", instance="b"}', values: "0+10x3 _ 30 _ 30 _ 30 _ 30 _ 30 _ 30"}
      - {series: 'diloco_term{job="synchronizer", instance="a"}', values: "1x3 2 0 4 0 6 0 8 0 10 0 12 0"}
      - {series: 'diloco_term{job="synchronizer", instance="b"}', values: "1x3 0 3 0 5 0 7 0 9 0 11 0 13"}
      - {series: 'diloco_health{job="synchronizer", instance="a", state="healthy", reason=""}', values: "1x3 stale"}
      - {series: 'diloco_health{job="synchronizer", instance="a", state="stalled", reason="restarts"}', values: "_x6 1 stale 1 stale 1 stale 1 stale 1 stale"}
      - {series: 'diloco_health{job="synchronizer", instance="b", state="stalled", reason="no_leader"}', values: "_x7 1 stale _ _ 1 stale"}
    alert_rule_test:
      - {eval_time: 70s, alertname: DilocoRunStalled, exp_alerts: []}
      - {eval_time: 70s, alertname: DilocoFrequentTerms, exp_alerts: []}
      - eval_time: 2m
        alertname: DilocoRunStalled
        exp_alerts:
          - exp_labels: {severity: critical, job: synchronizer}
            exp_annotations:
              summary: The global step has not changed for a minute, under any leader.
              runbook_url: docs/operations.md#dilocorunstalled
      - eval_time: 2m
        alertname: DilocoFrequentTerms
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer}
            exp_annotations:
              summary: At least 9 terms have begun within 15 minutes.
              runbook_url: docs/operations.md#dilocofrequentterms

  - name: rounds are five minutes apart, and a standby that is cut off knows no leader
    interval: 10s
    input_series:
      - {series: 'diloco_global_step{job="synchronizer", instance="a"}', values: "7x29 8x29"}
      - {series: 'diloco_round_age_seconds{job="synchronizer", instance="a"}', values: "0+10x29 0+10x29"}
      - {series: 'diloco_pace_seconds{job="synchronizer", instance="a", part="opening"}', values: "5x60"}
      - {series: 'diloco_run_state{job="synchronizer", instance="a", state="running"}', values: "1x60"}
      - {series: 'diloco_wait_seconds{job="synchronizer", instance="a", subject="round", reason="quorum"}', values: "0+10x29 0+10x29"}
      - {series: 'diloco_health{job="synchronizer", instance="a", state="degraded", reason="no_standby"}', values: "1x60"}
      - {series: 'diloco_health{job="synchronizer", instance="b", state="stalled", reason="no_leader"}', values: "1x60"}
    alert_rule_test:
      - {eval_time: 4m, alertname: DilocoRunStalled, exp_alerts: []}
      - {eval_time: 4m, alertname: DilocoNoRounds, exp_alerts: []}
      - {eval_time: 4m, alertname: DilocoQuorumNotMet, exp_alerts: []}

  - name: a forced promotion is one term, and its first round may take minutes
    interval: 10s
    input_series:
      - {series: 'diloco_global_step{job="synchronizer", instance="b"}', values: "7x60"}
      - {series: 'diloco_term{job="synchronizer", instance="b"}', values: "1x6 1000500x53"}
      - {series: 'diloco_health{job="synchronizer", instance="a", state="healthy", reason=""}', values: "1x5 stale"}
      - {series: 'diloco_health{job="synchronizer", instance="b", state="stalled", reason="no_leader"}', values: "_x6 1 stale"}
      - {series: 'diloco_health{job="synchronizer", instance="b", state="starting", reason="steps"}', values: "_x7 1x53"}
    alert_rule_test:
      - {eval_time: 130s, alertname: DilocoRunStalled, exp_alerts: []}
      - {eval_time: 140s, alertname: DilocoRunStalled, exp_alerts: []}
      - {eval_time: 5m, alertname: DilocoRunStalled, exp_alerts: []}
      - {eval_time: 5m, alertname: DilocoFrequentTerms, exp_alerts: []}

  - name: a hub that has just started knows no leader at first
    interval: 10s
    input_series:
      - {series: 'diloco_global_step{job="synchronizer", instance="a"}', values: "7x30"}
      - {series: 'diloco_health{job="synchronizer", instance="a", state="stalled", reason="no_leader"}', values: "1 stale"}
    alert_rule_test:
      - {eval_time: 50s, alertname: DilocoRunStalled, exp_alerts: []}
      - {eval_time: 80s, alertname: DilocoRunStalled, exp_alerts: []}

  - name: the store of a former leader hangs
    interval: 10s
    input_series:
      - {series: 'diloco_health{job="synchronizer", instance="b", state="stalled", reason="store_hangs"}', values: "1x10"}
    alert_rule_test:
      - eval_time: 30s
        alertname: DilocoStoreHangs
        exp_alerts:
          - exp_labels: {severity: critical, job: synchronizer, instance: b, state: stalled, reason: store_hangs}
            exp_annotations:
              summary: A write to the store of b does not return.
              runbook_url: docs/operations.md#dilocostorehangs

  - name: learners are live and half of them contribute
    interval: 10s
    input_series:
      - {series: 'diloco_round_contributions_total{job="synchronizer", instance="a"}', values: "0+2x120"}
      - {series: 'diloco_round_live_total{job="synchronizer", instance="a"}', values: "0+4x120"}
    alert_rule_test:
      - eval_time: 15m
        alertname: DilocoLowParticipation
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a}
            exp_annotations:
              summary: 50% of the live learners contribute.
              runbook_url: docs/operations.md#dilocolowparticipation

  - name: one learner sends nonsense
    interval: 10s
    input_series:
      - {series: 'diloco_pushes_total{job="synchronizer", instance="a", outcome="accepted", reason=""}', values: "0+30x120"}
      - {series: 'diloco_pushes_total{job="synchronizer", instance="a", outcome="refused", reason="NON_FINITE"}', values: "0+10x120"}
    alert_rule_test:
      - eval_time: 15m
        alertname: DilocoPushesRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, reason: NON_FINITE}
            exp_annotations:
              summary: "Pushes are refused: NON_FINITE."
              runbook_url: docs/operations.md#dilocopushesrefused

  - name: a learner that speaks as another one, once
    interval: 10s
    input_series:
      - {series: 'diloco_refused_calls_total{job="synchronizer", instance="a", method="Join", reason="IDENTITY_MISMATCH"}', values: "0x12 1x120"}
      - {series: 'diloco_refused_calls_total{job="synchronizer", instance="a", method="Watch", reason="TOO_MANY_STREAMS"}', values: "0+9x120"}
    alert_rule_test:
      - {eval_time: 1m, alertname: DilocoCallsRefused, exp_alerts: []}
      - eval_time: 5m
        alertname: DilocoCallsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, method: Join, reason: IDENTITY_MISMATCH}
            exp_annotations:
              summary: "Calls to Join are refused: IDENTITY_MISMATCH."
              runbook_url: docs/operations.md#dilococallsrefused
      - {eval_time: 20m, alertname: DilocoCallsRefused, exp_alerts: []}

  - name: a certificate of half an hour whose renewal fails
    interval: 1m
    input_series:
      - {series: 'diloco_certificate_expiry_timestamp_seconds{job="synchronizer", instance="a", certificate="own"}', values: "1800x60"}
      - {series: 'diloco_certificate_not_before_timestamp_seconds{job="synchronizer", instance="a", certificate="own"}', values: "0x60"}
      - {series: 'diloco_certificate_expiry_timestamp_seconds{job="synchronizer", instance="a", certificate="authority"}', values: "31536000x60"}
      - {series: 'diloco_certificate_not_before_timestamp_seconds{job="synchronizer", instance="a", certificate="authority"}', values: "0x60"}
      - {series: 'diloco_learner_certificate_expiry_timestamp_seconds{job="learner", instance="b", learner="learner-0", certificate="own"}', values: "1800x60"}
      - {series: 'diloco_learner_certificate_not_before_timestamp_seconds{job="learner", instance="b", learner="learner-0", certificate="own"}', values: "0x60"}
    alert_rule_test:
      - {eval_time: 23m, alertname: DilocoCertificateExpires, exp_alerts: []}
      - eval_time: 25m
        alertname: DilocoCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, certificate: own}
            exp_annotations:
              summary: "A certificate (own) of a expires in 5m 0s."
              runbook_url: docs/operations.md#dilococertificateexpires
      - eval_time: 25m
        alertname: DilocoLearnerCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: learner, instance: b, learner: learner-0, certificate: own}
            exp_annotations:
              summary: "A certificate (own) of learner-0 expires in 5m 0s."
              runbook_url: docs/operations.md#dilocolearnercertificateexpires
      - {eval_time: 25m, alertname: DilocoCertificateNearlyExpired, exp_alerts: []}
      - eval_time: 29m
        alertname: DilocoCertificateNearlyExpired
        exp_alerts:
          - exp_labels: {severity: critical, job: synchronizer, instance: a, certificate: own}
            exp_annotations:
              summary: "A certificate (own) of a expires in 1m 0s; new connections will then fail."
              runbook_url: docs/operations.md#dilococertificatenearlyexpired

  - name: a quorum that is not met, a store that is full, a standby that is gone
    interval: 10s
    input_series:
      - {series: 'diloco_wait_seconds{job="synchronizer", instance="a", subject="round", reason="quorum"}', values: "0+10x60"}
      - {series: 'diloco_wait_seconds{job="synchronizer", instance="a", subject="round", reason="persist"}', values: "0+10x60"}
      - {series: 'diloco_store_up{job="synchronizer", instance="a"}', values: "0x60"}
      - {series: 'diloco_standbys_in_sync{job="synchronizer", instance="a"}', values: "0x60"}
    alert_rule_test:
      - {eval_time: 50s, alertname: DilocoQuorumNotMet, exp_alerts: []}
      - eval_time: 2m
        alertname: DilocoQuorumNotMet
        exp_alerts:
          - exp_labels: {severity: critical, job: synchronizer, instance: a, subject: round, reason: quorum}
            exp_annotations:
              summary: A round has been waiting for its quorum for 2m 0s.
              runbook_url: docs/operations.md#dilocoquorumnotmet
      - eval_time: 1m
        alertname: DilocoMergingHeld
        exp_alerts:
          - exp_labels: {severity: critical, job: synchronizer, instance: a, subject: round, reason: persist}
            exp_annotations:
              summary: round waits for persist.
              runbook_url: docs/operations.md#dilocomergingheld
      - eval_time: 1m
        alertname: DilocoStoreFailing
        exp_alerts:
          - exp_labels: {severity: critical, job: synchronizer, instance: a}
            exp_annotations:
              summary: Writes to the store are failing, so merging is paused.
              runbook_url: docs/operations.md#dilocostorefailing
      - eval_time: 2m
        alertname: DilocoNoStandbyInSync
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a}
            exp_annotations:
              summary: No standby has every published round.
              runbook_url: docs/operations.md#diloconostandbyinsync

  - name: a learner is cut off, and one has not begun
    interval: 10s
    input_series:
      - {series: 'diloco_learner_online{job="learner", instance="x", learner="x"}', values: "0x60"}
      - {series: 'diloco_learner_steps_total{job="learner", instance="x", learner="x"}', values: "5+1x60"}
      - {series: 'diloco_learner_online{job="learner", instance="y", learner="y"}', values: "0x60"}
      - {series: 'diloco_learner_steps_total{job="learner", instance="y", learner="y"}', values: "0x60"}
    alert_rule_test:
      - eval_time: 2m
        alertname: DilocoLearnerOffline
        exp_alerts:
          - exp_labels: {severity: warning, job: learner, instance: x, learner: x}
            exp_annotations:
              summary: x is training without a synchronizer.
              runbook_url: docs/operations.md#dilocolearneroffline

  - name: merges lie too far apart, and pushes come too late
    interval: 10s
    input_series:
      - {series: 'diloco_inner_steps_per_merge_sum{job="synchronizer", instance="a"}', values: "0+360x240"}
      - {series: 'diloco_inner_steps_per_merge_count{job="synchronizer", instance="a"}', values: "0+10x240"}
      - {series: 'diloco_sync_interval{job="synchronizer", instance="a"}', values: "24x240"}
      - {series: 'diloco_pushes_total{job="synchronizer", instance="a", outcome="accepted", reason=""}', values: "0+10x240"}
      - {series: 'diloco_pushes_total{job="synchronizer", instance="a", outcome="dropped", reason="TOO_LATE"}', values: "0+3x240"}
      - {series: 'diloco_pushes_total{job="synchronizer", instance="a", outcome="dropped", reason="NO_PROGRESS"}', values: "0+2x240"}
    alert_rule_test:
      - {eval_time: 10m, alertname: DilocoMeasuredHOff, exp_alerts: []}
      - eval_time: 35m
        alertname: DilocoMeasuredHOff
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a}
            exp_annotations:
              summary: Measured H is 50% off its setting.
              runbook_url: docs/operations.md#dilocomeasuredhoff
      - eval_time: 35m
        alertname: DilocoPushesLate
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a}
            exp_annotations:
              summary: More than a fifth of the pushes come too late.
              runbook_url: docs/operations.md#dilocopusheslate

  - name: a learner is silent, another one left out
    interval: 10s
    input_series:
      - {series: 'diloco_heartbeat_age_seconds{job="synchronizer", instance="a", learner="x"}', values: "0+10x30"}
      - {series: 'diloco_quarantined{job="synchronizer", instance="a", learner="x"}', values: "0x30"}
      - {series: 'diloco_heartbeat_age_seconds{job="synchronizer", instance="a", learner="y"}', values: "1x30"}
      - {series: 'diloco_quarantined{job="synchronizer", instance="a", learner="y"}', values: "1x30"}
    alert_rule_test:
      - eval_time: 2m
        alertname: DilocoLearnerSilent
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, learner: x}
            exp_annotations:
              summary: x has been silent for 2m 0s.
              runbook_url: docs/operations.md#dilocolearnersilent
      - eval_time: 3m
        alertname: DilocoLearnerQuarantined
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, learner: y}
            exp_annotations:
              summary: y is left out for failed pushes or a diverged loss.
              runbook_url: docs/operations.md#dilocolearnerquarantined

  - name: one learner hangs while another evaluates, the loss spikes, and state is lost
    interval: 1m
    input_series:
      - {series: 'diloco_stalled{job="synchronizer", instance="a", learner="x"}', values: "1x20"}
      - {series: 'diloco_stalled{job="synchronizer", instance="a", learner="y"}', values: "0x3 1x3 0x12"}
      - {series: 'diloco_loss_spike_info{job="synchronizer", instance="a", message="it rose after x left"}', values: "1x15"}
      - {series: 'diloco_warning_age_seconds{job="synchronizer", instance="a", reason="STALLED"}', values: "0+60x20"}
      - {series: 'diloco_warning_age_seconds{job="synchronizer", instance="a", reason="FRESH_STATE"}', values: "0+60x20"}
    alert_rule_test:
      - eval_time: 6m
        alertname: DilocoLearnerStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, learner: x}
            exp_annotations:
              summary: x sends heartbeats but does not train.
              runbook_url: docs/operations.md#dilocolearnerstalled
      - eval_time: 1m
        alertname: DilocoLossSpike
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, message: it rose after x left}
            exp_annotations:
              summary: "Loss spike: it rose after x left."
              runbook_url: docs/operations.md#dilocolossspike
      - eval_time: 1m
        alertname: DilocoRunWarning
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, reason: FRESH_STATE}
            exp_annotations:
              summary: The run has a new FRESH_STATE warning.
              runbook_url: docs/operations.md#dilocorunwarning
      - {eval_time: 16m, alertname: DilocoRunWarning, exp_alerts: []}

  - name: Redis is away, rounds are unsafe, snapshots are old and fail
    interval: 10s
    input_series:
      - {series: 'diloco_membership_up{job="synchronizer", instance="a"}', values: "0x30"}
      - {series: 'diloco_lease_keeper_up{job="synchronizer", instance="b"}', values: "1x30"}
      - {series: 'diloco_unsafe_rounds{job="synchronizer", instance="a"}', values: "40x30"}
      - {series: 'diloco_snapshot_age_seconds{job="synchronizer", instance="a"}', values: "25200x30"}
      - {series: 'diloco_snapshots_total{job="synchronizer", instance="a", result="failed"}', values: "0x10 1x20"}
    alert_rule_test:
      - eval_time: 2m
        alertname: DilocoRedisUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a}
            exp_annotations:
              summary: a cannot reach Redis; automatic failover is unavailable.
              runbook_url: docs/operations.md#dilocoredisunreachable
      - eval_time: 2m
        alertname: DilocoUnsafeRounds
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a}
            exp_annotations:
              summary: A failover now would lose 40 published rounds.
              runbook_url: docs/operations.md#dilocounsaferounds
      - eval_time: 2m
        alertname: DilocoSnapshotOld
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a}
            exp_annotations:
              summary: The newest snapshot is 7h 0m 0s old.
              runbook_url: docs/operations.md#dilocosnapshotold
      - eval_time: 3m
        alertname: DilocoSnapshotsFail
        exp_alerts:
          - exp_labels: {severity: warning, job: synchronizer, instance: a, result: failed}
            exp_annotations:
              summary: A snapshot failed within the last hour.
              runbook_url: docs/operations.md#dilocosnapshotsfail

  - name: a learner waits for data, spends its time in learner.step, and gets a wrong update
    interval: 10s
    input_series:
      - {series: 'diloco_learner_sync_wait_seconds_total{job="learner", instance="x", learner="x", reason="data"}', values: "0+1x180"}
      - {series: 'diloco_learner_sync_wait_seconds_total{job="learner", instance="x", learner="x", reason="join"}', values: "9x180"}
      - {series: 'diloco_learner_overhead_seconds_total{job="learner", instance="x", learner="x"}', values: "0+1x180"}
      - {series: 'diloco_learner_loop_seconds_total{job="learner", instance="x", learner="x"}', values: "0+10x180"}
      - {series: 'diloco_learner_digest_mismatches_total{job="learner", instance="x", learner="x"}', values: "0x90 1x90"}
    alert_rule_test:
      - eval_time: 12m
        alertname: DilocoLearnerWaitsForData
        exp_alerts:
          - exp_labels: {severity: warning, job: learner, instance: x, learner: x, reason: data}
            exp_annotations:
              summary: x waits for data leases 10% of its time.
              runbook_url: docs/operations.md#dilocolearnerwaitsfordata
      - eval_time: 25m
        alertname: DilocoLearnerOverhead
        exp_alerts:
          - exp_labels: {severity: warning, job: learner, instance: x, learner: x}
            exp_annotations:
              summary: x spends 10% of its loop in learner.step.
              runbook_url: docs/operations.md#dilocolearneroverhead
      - {eval_time: 12m, alertname: DilocoDigestMismatch, exp_alerts: []}
      - eval_time: 20m
        alertname: DilocoDigestMismatch
        exp_alerts:
          - exp_labels: {severity: critical, job: learner, instance: x, learner: x}
            exp_annotations:
              summary: x got an update whose digest was wrong.
              runbook_url: docs/operations.md#dilocodigestmismatch
