# One learner as a managed job; see docs/launching.md#skypilot.
# It needs the extra `s3`, and access to the bucket.
# Keep certs/ outside the working directory, which is uploaded.
workdir: ./code
resources:
  accelerators: A100:1
  use_spot: true
  job_recovery: {max_restarts_on_errors: 10}
envs:
  DILOCO_ADDRESS: hub.example.org:50051
  DILOCO_LEARNER_ID: a-0
  DILOCO_CHECKPOINTS: s3://bucket/checkpoints
  DILOCO_STEP_TIMEOUT_S: "3600"
file_mounts:
  /tls: ./certs/learner/${DILOCO_LEARNER_ID}
setup: pip install -r requirements.txt
run: |
  export DILOCO_TLS_CERT=/tls/tls.crt DILOCO_TLS_KEY=/tls/tls.key DILOCO_TLS_CA=/tls/ca.crt
  diloco-learner train --drained-exit-code 0 --command "python train.py"
