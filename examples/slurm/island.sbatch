#!/bin/bash
# Runs each task of a job array as one island, whose learner id is JOB_NAME-INDEX:
#
#   DILOCO_JOIN_CODE=CODE sbatch --job-name a --array 0-1 island.sbatch train.py --lr 3e-4
#
# The arguments go to torchrun. Options of sbatch override those below, and DILOCO_* variables reach
# your script. Submit from a folder that all nodes share. See docs/launching.md.
#
# The job gives torchrun its nodes and rendezvous, so do not add --standalone, --nnodes or
# --max-restarts. An island's nodes meet on a port from 20000 to 29999. Without GPUs, pass
# --gpus-per-node 0 and set PET_NPROC_PER_NODE. With your own certs/, set DILOCO_ADDRESS instead of
# the code.
#
# The job requeues itself after a crash, and five minutes before its time limit. It gives up after
# MAX_FAILURES failures or MAX_RESTARTS restarts, and at once after an error that no restart can cure.
# After scancel, scontrol requeue or a preemption, the last checkpoint gets only the cluster's KillWait,
# usually 30 s. `scancel --signal TERM JOB` requeues an island with the whole stop timeout.
#
# A failed node makes Slurm requeue the job. To train on without it, set DILOCO_MIN_NODES and submit
# with --no-kill. Slurm gives the job no replacement, so the island grows only at its next requeue.
#
# Slurm's preemption, its control groups and a network file system are untested. The loss of a node has
# run only with a stand-in for the launcher.
#
#SBATCH --job-name=a
#SBATCH --array=0
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=32
#SBATCH --mem=256G
#SBATCH --time=24:00:00
#SBATCH --signal=TERM@300
#SBATCH --requeue
#SBATCH --output=%x-%a.log
#SBATCH --open-mode=append
set -euo pipefail

[[ -z ${DILOCO_JOIN_CODE:-} ]] || CERTS= # Each node gets a certificate, and keeps it in its run directory.
: "${CERTS=certs}" "${MAX_FAILURES:=10}" "${MAX_RESTARTS:=200}"
export DILOCO_STOP_TIMEOUT_S=${DILOCO_STOP_TIMEOUT_S:-240} # Less than the time in --signal.
export DILOCO_LEARNER_ID=$SLURM_JOB_NAME-$SLURM_ARRAY_TASK_ID
say() { echo "$DILOCO_LEARNER_ID: $*" >&2; }
refuse() { say "error: $*"; exit 64; }

(($#)) || refuse "name your script, as in: sbatch island.sbatch train.py"
[[ ${DILOCO_JOIN_CODE:-}${DILOCO_ADDRESS:-} ]] ||
    refuse "set DILOCO_JOIN_CODE, or with your own certificates set DILOCO_ADDRESS to HOST:PORT"
hash diloco-learner torchrun || refuse "activate your Python environment before you submit"
for name in MAX_FAILURES MAX_RESTARTS DILOCO_STOP_TIMEOUT_S; do
    [[ ${!name} =~ ^(0|[1-9][0-9]*)$ ]] || refuse "$name is '${!name}'; give a whole number"
done

DILOCO_COMMAND=$(python3 -c 'import shlex, sys; print(shlex.join(sys.argv[1:]))' torchrun "$@")
export DILOCO_COMMAND
export DILOCO_CHECKPOINTS=${DILOCO_CHECKPOINTS-$PWD/checkpoints}
export DILOCO_STEP_TIMEOUT_S=${DILOCO_STEP_TIMEOUT_S:-3600}
if [[ $CERTS ]]; then
    own=$(realpath -m "$CERTS/learner/$DILOCO_LEARNER_ID")
    export DILOCO_TLS_CERT=$own/tls.crt DILOCO_TLS_KEY=$own/tls.key DILOCO_TLS_CA=$own/ca.crt
fi

# torchrun reads these in place of its flags. Islands may share a node, so the port depends on the job.
mapfile -t nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
export PET_NNODES=${#nodes[@]} PET_MASTER_ADDR=${nodes[0]} PET_MASTER_PORT=$((20000 + SLURM_JOB_ID % 10000))

# srun returns only the highest exit code, so the 75 of a node that lost its peer would hide the 64 of
# that peer. Each node therefore leaves its code in a file.
export ISLAND_DIR=$PWD/islands/$DILOCO_LEARNER_ID
export CODES_DIR=$ISLAND_DIR/codes-$SLURM_JOB_ID-${SLURM_RESTART_COUNT:-0}
mkdir -p "$CODES_DIR"
run_node() {
    trap : TERM # Slurm signals every process of the step, and this shell must outlive the save.
    export PET_NODE_RANK=$SLURM_NODEID PET_NPROC_PER_NODE=${PET_NPROC_PER_NODE:-${SLURM_GPUS_ON_NODE:-1}}
    diloco-learner train --run-dir "$ISLAND_DIR/node-$SLURM_NODEID" --drained-exit-code 0
    local code=$?
    echo "$code" >"$CODES_DIR/$SLURMD_NODENAME"
    exit "$code"
}

# Once a node has ended, the others get time to save. Their launchers then end them, but only if the
# script has created its Island. --wait covers an earlier failure, such as a missing module.
if srun --export=ALL --cpus-per-task="$SLURM_CPUS_PER_TASK" --kill-on-bad-exit=0 ${DILOCO_MIN_NODES:+--no-kill} \
    --wait=$((DILOCO_STOP_TIMEOUT_S + 15)) bash -c "$(declare -f run_node); run_node"; then
    exit 0 # The run is complete, or the island is drained.
fi

# After scancel, scontrol requeue or a node's failure, Slurm has ended this script before it gets here.
codes=$(find "$CODES_DIR" -type f -exec sort -u {} +)
if [[ ${DILOCO_MIN_NODES:-} && $codes == 0 && -f $CODES_DIR/${nodes[0]} ]]; then
    exit 0 # srun has failed only because the island lost a node on its way.
fi
if permanent=$(grep -m1 -x -e 64 -e 65 <<<"$codes"); then
    say "error: giving up, because a restart cannot help"
    exit "$permanent"
fi
if [[ $codes != 143 ]]; then # A stop by SIGTERM, as before the time limit, is no failure.
    failures=$ISLAND_DIR/failures-$SLURM_JOB_ID
    date >>"$failures"
    if (($(wc -l <"$failures") >= MAX_FAILURES)); then
        say "error: giving up, because MAX_FAILURES is $MAX_FAILURES"
        exit 70
    fi
fi
if ((${SLURM_RESTART_COUNT:-0} >= MAX_RESTARTS)); then
    say "error: giving up, because MAX_RESTARTS is $MAX_RESTARTS"
    exit 70
fi
say "requeueing"
# The plain job id of an array's last task would name the whole array.
scontrol requeue "${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"
