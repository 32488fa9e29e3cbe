# Every alert has a section of its name in docs/operations.md: what it means, what to look at, what to do.
# Thresholds fit fleets whose inner step takes seconds; where it takes minutes, raise what is in seconds.
groups:
  - name: decoupled-diloco-synchronizer
    rules:
      - alert: DilocoNoLeader
        expr: max by (job) (diloco_leader) == 0 or absent(diloco_leader)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: There is no leader. Learners keep training, but nothing is merged.
          runbook_url: docs/operations.md#diloconoleader

      - alert: DilocoTwoLeaders
        expr: sum by (job) (diloco_leader) > 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} synchronizers of {{ $labels.job }} claim to be the leader."
          runbook_url: docs/operations.md#dilocotwoleaders

      - alert: DilocoSynchronizerDown
        expr: up{job="synchronizer"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          runbook_url: docs/operations.md#dilocosynchronizerdown

      - alert: DilocoNoRounds
        expr: >-
          diloco_round_age_seconds > on (job, instance)
          clamp_min(20 * diloco_pace_seconds{part="opening"}, 60)
          and on (job, instance) diloco_run_state{state="running"} == 1
          unless on (job, instance) diloco_health{state=~"healthy|degraded"}
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No round for {{ $value | humanizeDuration }}."
          runbook_url: docs/operations.md#diloconorounds

      # These two have no instance, so they stay pending while leaders and processes change.
      - alert: DilocoRunStalled
        expr: >-
          max by (job) (changes(diloco_global_step[1m])) == 0
          and on (job) count_over_time(diloco_global_step[1m] offset 1m)
          and on (job) max_over_time(diloco_health{state="stalled"}[1m])
          unless on (job) max_over_time(diloco_health{state=~"healthy|degraded"}[1m])
          unless on (job) diloco_run_state{state="complete"} == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The global step has not changed for a minute, under any leader.
          runbook_url: docs/operations.md#dilocorunstalled

      - alert: DilocoFrequentTerms
        expr: changes(max by (job) (diloco_term > 0)[15m:5s]) >= 5
        labels: {severity: warning}
        annotations:
          summary: "At least {{ $value }} terms have begun within 15 minutes."
          runbook_url: docs/operations.md#dilocofrequentterms

      - alert: DilocoQuorumNotMet
        expr: >-
          diloco_wait_seconds{subject="round", reason="quorum"} > 60
          unless on (job, instance) diloco_health{state=~"healthy|degraded"}
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "A round has been waiting for its quorum for {{ $value | humanizeDuration }}."
          runbook_url: docs/operations.md#dilocoquorumnotmet

      - alert: DilocoMergingHeld
        expr: diloco_wait_seconds{reason=~"replica|lease|persist|store_lost"} > 30
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subject }} waits for {{ $labels.reason }}."
          runbook_url: docs/operations.md#dilocomergingheld

      - alert: DilocoLowParticipation
        expr: >-
          increase(diloco_round_contributions_total[10m]) / increase(diloco_round_live_total[10m])
          < 0.7
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the live learners contribute."
          runbook_url: docs/operations.md#dilocolowparticipation

      - alert: DilocoMeasuredHOff
        expr: >-
          abs(rate(diloco_inner_steps_per_merge_sum[15m]) /
          rate(diloco_inner_steps_per_merge_count[15m]) / diloco_sync_interval - 1) > 0.2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Measured H is {{ $value | humanizePercentage }} off its setting."
          runbook_url: docs/operations.md#dilocomeasuredhoff

      - alert: DilocoPushesRefused
        expr: >-
          sum by (job, instance, reason) (increase(diloco_pushes_total{
          outcome="refused", reason!="ALREADY_MERGED"}[10m]))
          > on (job, instance) group_left () (0.02 * sum by (job, instance)
          (increase(diloco_pushes_total[10m])))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Pushes are refused: {{ $labels.reason }}."
          runbook_url: docs/operations.md#dilocopushesrefused

      - alert: DilocoCallsRefused
        expr: >-
          sum by (job, instance, method, reason) (increase(diloco_refused_calls_total{
          reason=~"UNAUTHENTICATED|PERMISSION_DENIED|IDENTITY_MISMATCH"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Calls to {{ $labels.method }} are refused: {{ $labels.reason }}."
          runbook_url: docs/operations.md#dilococallsrefused

      - alert: DilocoPushesLate
        expr: >-
          sum by (job, instance)
          (increase(diloco_pushes_total{reason=~"TOO_LATE|NO_PROGRESS|STALE_BASE"}[10m]))
          > 0.2 * sum by (job, instance) (increase(diloco_pushes_total[10m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: More than a fifth of the pushes come too late.
          runbook_url: docs/operations.md#dilocopusheslate

      - alert: DilocoLearnerSilent
        expr: diloco_heartbeat_age_seconds > 60
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.learner }} has been silent for {{ $value | humanizeDuration }}."
          runbook_url: docs/operations.md#dilocolearnersilent

      - alert: DilocoLearnerQuarantined
        expr: diloco_quarantined == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.learner }} is left out for failed pushes or a diverged loss."
          runbook_url: docs/operations.md#dilocolearnerquarantined

      - alert: DilocoLearnerStalled
        expr: diloco_stalled == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.learner }} sends heartbeats but does not train."
          runbook_url: docs/operations.md#dilocolearnerstalled

      - alert: DilocoLossSpike
        expr: diloco_loss_spike_info == 1
        labels: {severity: warning}
        annotations:
          summary: "Loss spike: {{ $labels.message }}."
          runbook_url: docs/operations.md#dilocolossspike

      - alert: DilocoRunWarning
        expr: diloco_warning_age_seconds{reason!~"STALLED|LOSS_SPIKE|SHARD_SLOW|SHARD_STALLED|STANDBY_SLOW|STANDBY_DROPPED"} < 900
        labels: {severity: warning}
        annotations:
          summary: "The run has a new {{ $labels.reason }} warning."
          runbook_url: docs/operations.md#dilocorunwarning

      - alert: DilocoStoreFailing
        expr: diloco_store_up == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: Writes to the store are failing, so merging is paused.
          runbook_url: docs/operations.md#dilocostorefailing

      - alert: DilocoStoreHangs
        expr: diloco_health{reason="store_hangs"}
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "A write to the store of {{ $labels.instance }} does not return."
          runbook_url: docs/operations.md#dilocostorehangs

      - alert: DilocoShardMissing
        expr: diloco_shard_up == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} at {{ $labels.address }} is down or failing, so {{ $labels.instance }} cannot merge."
          runbook_url: docs/operations.md#dilocoshardmissing

      - alert: DilocoShardStalled
        expr: diloco_shard_stalled_seconds > 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} at {{ $labels.address }} does not finish its work, so {{ $labels.instance }} cannot store rounds."
          runbook_url: docs/operations.md#dilocoshardstalled

      - alert: DilocoShardSlow
        expr: diloco_shard_slowdown > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} at {{ $labels.address }} costs the rounds {{ $value | humanizePercentage }} of their pace."
          runbook_url: docs/operations.md#dilocoshardslow

      - alert: DilocoRedisUnreachable
        expr: diloco_membership_up == 0 or diloco_lease_keeper_up == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach Redis; automatic failover is unavailable."
          runbook_url: docs/operations.md#dilocoredisunreachable

      - alert: DilocoNoStandbyInSync
        expr: diloco_standbys_in_sync == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: No standby has every published round.
          runbook_url: docs/operations.md#diloconostandbyinsync

      - alert: DilocoStandbySlow
        expr: diloco_standby_slowdown > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Standby {{ $labels.standby }} costs the rounds {{ $value | humanizePercentage }} of their pace."
          runbook_url: docs/operations.md#dilocostandbyslow

      - alert: DilocoStandbyDropped
        expr: diloco_standby_dropped == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Standby {{ $labels.standby }} was dropped for being slow, and cannot take over."
          runbook_url: docs/operations.md#dilocostandbydropped

      - alert: DilocoUnsafeRounds
        expr: diloco_unsafe_rounds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A failover now would lose {{ $value }} published rounds."
          runbook_url: docs/operations.md#dilocounsaferounds

      - alert: DilocoSnapshotOld
        expr: diloco_snapshot_age_seconds > 6 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The newest snapshot is {{ $value | humanizeDuration }} old."
          runbook_url: docs/operations.md#dilocosnapshotold

      - alert: DilocoSnapshotsFail
        expr: increase(diloco_snapshots_total{result="failed"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A snapshot failed within the last hour.
          runbook_url: docs/operations.md#dilocosnapshotsfail

      - alert: DilocoCertificateExpires
        expr: >-
          diloco_certificate_expiry_timestamp_seconds - time() < clamp_max(0.2 *
          (diloco_certificate_expiry_timestamp_seconds -
          diloco_certificate_not_before_timestamp_seconds), 30 * 86400)
        labels: {severity: warning}
        annotations:
          summary: "A certificate ({{ $labels.certificate }}) of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook_url: docs/operations.md#dilococertificateexpires

      - alert: DilocoCertificateNearlyExpired
        expr: >-
          diloco_certificate_expiry_timestamp_seconds - time() < clamp_max(0.05 *
          (diloco_certificate_expiry_timestamp_seconds -
          diloco_certificate_not_before_timestamp_seconds), 3 * 86400)
        labels: {severity: critical}
        annotations:
          summary: "A certificate ({{ $labels.certificate }}) of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}; new connections will then fail."
          runbook_url: docs/operations.md#dilococertificatenearlyexpired

  - name: decoupled-diloco-learner
    rules:
      - alert: DilocoLearnerOffline
        expr: diloco_learner_online == 0 and diloco_learner_steps_total > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.learner }} is training without a synchronizer."
          runbook_url: docs/operations.md#dilocolearneroffline

      - alert: DilocoLearnerWaitsForData
        expr: rate(diloco_learner_sync_wait_seconds_total{reason="data"}[5m]) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.learner }} waits for data leases {{ $value | humanizePercentage }} of its time."
          runbook_url: docs/operations.md#dilocolearnerwaitsfordata

      - alert: DilocoLearnerOverhead
        expr: >-
          rate(diloco_learner_overhead_seconds_total[10m]) /
          rate(diloco_learner_loop_seconds_total[10m]) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.learner }} spends {{ $value | humanizePercentage }} of its loop in learner.step."
          runbook_url: docs/operations.md#dilocolearneroverhead

      - alert: DilocoDigestMismatch
        expr: increase(diloco_learner_digest_mismatches_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.learner }} got an update whose digest was wrong."
          runbook_url: docs/operations.md#dilocodigestmismatch

      - alert: DilocoLearnerCertificateExpires
        expr: >-
          diloco_learner_certificate_expiry_timestamp_seconds - time() < clamp_max(0.2 *
          (diloco_learner_certificate_expiry_timestamp_seconds -
          diloco_learner_certificate_not_before_timestamp_seconds), 30 * 86400)
        labels: {severity: warning}
        annotations:
          summary: "A certificate ({{ $labels.certificate }}) of {{ $labels.learner }} expires in {{ $value | humanizeDuration }}."
          runbook_url: docs/operations.md#dilocolearnercertificateexpires
