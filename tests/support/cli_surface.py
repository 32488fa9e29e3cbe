"""Every command of `diloco`, with its flags."""

CLUSTER = "--context --namespace "
SECURITY = "--tls-cert --tls-key --tls-ca --token-file --insecure"
MODEL = """--json --config --chips --params --duration --seed --mtbi --slice-chips --elastic
    --downscale --upscale --restart --return-scale --return-shape --return-power
    --crash-every --step --batch-size --sequence-length --chip-jitter --step-jitter
    --speed-spread --stragglers --slowdown --slowdown-every --slowdown-for --link
    --latency --loss --commit --scavenged --day --night --failover-every
    --redis-loss-every --redis-loss-for --num-fragments --overlap --grace --grace-gamma
    --grace-min --lease-timeout-s --push-timeout-s --recipe"""
CORPUS = "--data --text-field --max-bad-fraction --tokenizer --model --init-from"
CORPUS += " --data-weights --held-out-data --token-dtype --corpus-format"
SURFACE = {
    "run": """--config --learners --global-steps --quorum --num-fragments --sync-interval --grace
        --outer-optimizer --evaluate-command --weighting --total-tokens --epochs
        --merge --codec-up --codec-down --preset --batch-size --sequence-length --learning-rate
        --precision --seed --pace --slow-learner --restart --max-restarts --redis --standby
        --merge-threads
        --replication --device --recover --data-mode --tape --error-feedback --tracker
        --error-feedback-decay --checkpoints --checkpoint-every-s --snapshots --snapshot-every
        --sites --skip-data --branch-from --branch-schedule --step-timeout-s --stop-timeout-s
        --evaluate-every --port --name --run-dir --resume --snapshot --log-format --insecure
        --inner-optimizer --gpus-per-learner --shards --integration --fail-if-ended-early
        --overlap --strategy --grace-gamma --grace-min --startup-wait-s --smoothing --granularity
        --outer-learning-rate --outer-momentum --outer-tile --retained-updates --data-length
        --data-lease-length --max-outer-gradient-norm --quarantine-after --norm-bound-factor
        --loss-tolerance --stall-after-s --keep-snapshots --snapshot-timeout-s --lease-timeout-s
        --heartbeat-interval-s --heartbeat-timeout-s --push-floor-s --push-timeout-s
        --data-cache-mb --automatic --recipe --help-all """
    + CORPUS,
    "init": "--total-tokens --nproc-per-node --image --context --clone",
    "up": "--file --timeout",
    "down": "--file --timeout",
    "prepare": "--compose --settings-only --run-dir --key-file --config --data-mode " + CORPUS,
    "status": "--run-dir --address --json --watch " + CLUSTER + SECURITY,
    "doctor": "--address --run-dir --role --device --model --embedding --step-seconds "
    "--probe-seconds --island --wait-seconds --json " + SECURITY,
    "relay": "--site --synchronizer --join-code --run-id --address --advertise --health-address "
    "--known-tokens --denied-file --max-peer-streams --peer-message-rate --threads --log-format "
    + SECURITY,
    "join": "--run-dir --learner-id --checkpoints --integration --site --min-nodes --pace",
    "invite": "--days --revoke --hub --relay --host --authority --run-id --run-dir --address "
    + CLUSTER
    + SECURITY,
    "snapshot": "--wait --timeout --run-dir --address " + CLUSTER + SECURITY,
    "quorum": "--run-dir --address " + CLUSTER + SECURITY,
    "drain": "--reason --run-dir --address " + CLUSTER + SECURITY,
    "rollback": "--reason --timeout --run-dir --address " + CLUSTER + SECURITY,
    "certs init": "--name --days --dir --keep --overwrite",
    "certs issue": "--host --init --run-id --days --dir --keep --overwrite",
    "certs token": "--dir --keep --overwrite",
    "certs fleet": "--synchronizer --learners --relays --shards --host --redis-host --renew "
    "--run-id --days --dir",
    "certs secrets": "--learners --dir",
    "promote": "--lost-hub --yes --timeout --run-dir --address " + CLUSTER + SECURITY,
    "chaos list": "",
    "chaos run": "--short --injector --seed --attach --project --out --namespace --context "
    "--partition --address " + SECURITY,
    "simulate": f"""{MODEL} --mode --baselines --tape --num-learners --quorum --sync-interval
        --codec-up --codec-down --total-global-steps""",
    "plan": f"{MODEL} -M -K -H --codec --all --png --shards --standby --shard-link --shard-memory "
    "--width --hub-link "
    "--outer-optimizer --ranks --rank-memory --rank-link --rank-cores --rank-routes --sites "
    "--values --gpus-per-node --ranks-per-replica --total-tokens",
    "tape show": "--kind --learner --since --until --json",
    "tape verify": "",
    "tape stats": "--json",
    "replay": """--processes --decisions --until --data --device --preset --batch-size
        --sequence-length --learning-rate --seed""",
    "export": "--out --dtype --max-shard-size --names --timeout --run-dir --address "
    + CLUSTER
    + SECURITY,
    "generate": "--run-dir --model --prompt --tokens --temperature --top-k --seed",
    "report": "--tracker --watch --run-dir --address " + CLUSTER + SECURITY,
    "compare": "--out --namespace " + SECURITY,
    "version": "",
}
