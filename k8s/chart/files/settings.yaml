# Made from the settings' declarations by `make manifests`; a test compares.
run:
  run_id: {"default": "run"}
  num_learners: {"default": 4}
  recipe: {"default": "auto", "choices": ["auto", "fast", "finetune", "classic"]}
  quorum: {"default": 1}
  num_fragments: {"default": 12}
  sync_interval: {"default": 12}
  overlap: {"default": 2}
  strategy: {"default": "auto", "choices": ["auto", "layer", "tensor", "balanced", "sub-tensor"]}
  grace: {"default": true}
  grace_gamma: {"default": 0.9}
  grace_min: {"default": 0.25}
  startup_wait_s: {"default": 60.0}
  smoothing: {"default": 0.2}
  merge: {"default": "rescaled", "choices": ["rescaled", "rda", "average"]}
  weighting: {"default": "tokens", "choices": ["paper", "tokens"]}
  granularity: {"default": "tensor", "choices": ["tensor", "fragment", "row"]}
  outer_optimizer: {"default": "isoloco-dense"}
  outer_learning_rate: {"default": 0.4}
  outer_momentum: {"default": 0.7}
  outer_tile: {"default": 64}
  codec_up: {"default": "int4"}
  codec_down: {"default": "int4"}
  error_feedback: {"default": false}
  error_feedback_decay: {"default": 1.0}
  retained_updates: {"default": 4}
  max_outer_gradient_norm: {"default": 10000.0}
  total_global_steps: {"default": 0}
  total_tokens: {"default": 0}
  epochs: {"default": 0}
  heartbeat_interval_s: {"default": 1.0}
  heartbeat_timeout_s: {"default": 5.0}
  lease_timeout_s: {"default": 3.0}
  replication: {"default": "one", "choices": ["off", "one", "one-or-degrade"]}
  quarantine_after: {"default": 5}
  norm_bound_factor: {"default": 50.0}
  loss_tolerance: {"default": 0.3}
  stall_after_s: {"default": 60.0}
  data_mode: {"default": "leases", "choices": ["shards", "leases"]}
  data_length: {"default": 0}
  data_lease_length: {"default": 256}
  snapshot_every: {"default": -1}
  branch_schedule: {"default": "auto", "choices": ["auto", "own", "parent"]}
  keep_snapshots: {"default": 0}
  snapshot_timeout_s: {"default": 300.0}
  push_floor_s: {"default": 1.0}
  push_timeout_s: {"default": 60.0}
trainer:
  preset: {"default": "tiny"}
  model: {"default": ""}
  init_from: {"default": ""}
  sequence_length: {"default": 128}
  batch_size: {"default": 6}
  inner_optimizer: {"default": "adamw", "choices": ["adamw", "muon"]}
  learning_rate: {"default": 0.003}
  warmup_steps: {"default": 40}
  min_learning_rate_ratio: {"default": 0.05}
  weight_decay: {"default": 0.1}
  beta1: {"default": 0.9}
  beta2: {"default": 0.95}
  muon_momentum: {"default": 0.95}
  gradient_clip: {"default": 1.0}
  load_balancing_weight: {"default": 0.01}
  precision: {"default": "fp32", "choices": ["fp32", "bf16"]}
  seed: {"default": 0}
  tokenizer: {"default": "bytes"}
  data: {"default": []}
  text_field: {"default": "text"}
  max_bad_fraction: {"default": 0.01}
