# Cases for `promtool test rules`: one cause for each alert.
rule_files: [corebox-rules.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="corebox"}', values: 0x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxExporterDown",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_store_available', values: 0x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxStoreUnavailable",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'up{job="etcd",member="a"}', values: 0x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxMemberDown",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'etcd_server_leader_changes_seen_total', values: 0+1x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxLeaderChanges",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{member="a",le="0.512"}', values: 0x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{member="a",le="1.024"}', values: 0+9x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{member="a",le="+Inf"}', values: 0+9x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxSlowDisk",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes', values: 9x30}
      - {series: 'etcd_server_quota_backend_bytes', values: 10x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxQuotaNearlyFull",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_machine_present{instance="a"}', values: 0x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxMachineLost",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_daemon_up{instance="a",daemon="b"}', values: 0x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxDaemonDown",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_machine_disk_used_ratio{instance="a"}', values: 0.9x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxDiskNearlyFull",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_machine_recent_oom_kills{instance="a"}', values: 1x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxOutOfMemory",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_service_instances_healthy{service="a"}', values: 0x30}
      - {series: 'corebox_service_instances_wanted{service="a"}', values: 2x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxServiceDown",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_service_instances_healthy{service="a"}', values: 1x30}
      - {series: 'corebox_service_instances_wanted{service="a"}', values: 2x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxServiceDegraded",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_service_deploy_failed{service="a"}', values: 1x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxDeployFailed",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_units_unplaced', values: 1x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxUnitsUnplaced",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_certificate_failing{name="a"}', values: 1x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxCertificateFailing",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_certificate_expiry_timestamp_seconds{name="a"}', values: 80000x30}
      - {series: 'corebox_certificate_failing{name="a"}', values: 1x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxCertificateExpires",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_backup_timestamp_seconds', values: -100000x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxBackupOld",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_data_backup_overdue_timestamp_seconds{stack="a"}', values: 60x60}
      - {series: 'corebox_data_backup_overdue_timestamp_seconds{stack="b"}', values: 9000x60}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxDataBackupOld",alertstate="firing"})', eval_time: 45m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_problems{area="a"}', values: 1x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxProblem",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_promise{area="a",verdict="unknown"}', values: 1x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxUnknown",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'corebox_reboots_stuck', values: 1x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="CoreBoxRebootStuck",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}
