"""A synthetic tape trains the shipped trainer's model; the commands that read tapes."""

import json
import re

import pytest
from click.testing import CliRunner

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.values.versions import Incarnation, Version, digest_of
from diloco_fleet.cli import diloco
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.state import Restored
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.tape.synthetic import SyntheticTape
from tests.support.messages import mentions
from tests.support.run_settings import paper_settings

LIFE = Incarnation(1, 1)


def write_tape(path, donor):
    """Twelve rounds in lock-step; "b" joins after six of them, with half of its batch."""
    seed = Restored(
        global_step=0, versions=(Version(1, 0, bytes(32)),) * 3, incarnations={}, shards={},
        local_steps={}, tokens_merged={}, quorum=1,
    )  # fmt: skip
    settings = paper_settings(num_learners=2, num_fragments=3, sync_interval=3, startup_wait_s=0.0)
    core, tape = SynchronizerCore(settings, term=1, num_fragments=3, restored=seed), SyntheticTape()
    tape.term(core)

    def handle(event):
        effects = core.handle(event, float(step))
        tape.observe(event, effects)
        for x in effects:
            if isinstance(x, fx.SendPull):
                key = ev.PushKey(x.learner_id, LIFE, x.global_step, x.fragment)
                counts = {"local_step": step, "num_tokens": 32, "num_steps": 1}
                base = core.state.lineage.current(x.fragment)
                handle(ev.PushOpened(key=key, term=1, base=base, **counts))
                handle(ev.PushStaged(key=key))
            elif isinstance(x, fx.MergeRound):
                version = Version(1, x.global_step, digest_of(bytes([x.global_step])))
                handle(ev.RoundMerged(global_step=x.global_step, version=version))
                handle(ev.RoundPersisted(global_step=x.global_step))
                for name in names:
                    tape.applied(name, step + 1, x.fragment, version)

    names = []
    for step in range(13):
        # The newcomer reports first, because no round waits for a learner that has never stepped.
        for name in reversed(names):
            counts = {"local_step": step, "num_tokens": 32, "num_steps": 1}
            handle(ev.StepReported(learner_id=name, incarnation=LIFE, **counts))
        if name := {0: "a", 6: "b"}.get(step):
            handle(ev.LearnerJoined(learner_id=name, incarnation=LIFE, shard=len(names)))
            handle(ev.StreamOpened(learner_id=name, incarnation=LIFE))
            tape.begin(name, step, shard=len(names), donor=donor if names else None)
            tape.batch_share(name, step, 0.5 if names else 1.0)
            for fragment, version in enumerate(core.state.lineage.vector()):
                tape.applied(name, step, fragment, version)
            names.append(name)
    tape.write(path)
    return path


def output_of(*arguments):
    done = CliRunner().invoke(diloco, list(map(str, arguments)), catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.stdout


@pytest.mark.release
def test_synthetic_tape_trains_the_same_in_one_process_and_in_many(tmp_path):
    path, text = write_tape(tmp_path / "peer.tape", ("a", 5)), tmp_path / "text.txt"
    text.write_text("nobody waits for anybody. " * 200)
    flags = ("--data", text, "--batch-size", 3, "--sequence-length", 8)
    alone = output_of("replay", path, *flags)
    assert f"18 inner steps, {12 * 24 + 6 * 12} tokens" in alone
    assert float(re.search(r"evaluation loss (\S+)", alone)[1]) < 4.5, "5.5 at the seed"
    assert output_of("replay", path, *flags, "--processes") == alone
    assert output_of("replay", write_tape(tmp_path / "new.tape", None), *flags) != alone


def test_tape_commands_show_verify_and_summarize_a_synthetic_tape(tmp_path):
    path = write_tape(tmp_path / "x.tape", ("a", 5))
    assert mentions(output_of("tape", "show", path), "inner state of a", "step 5")
    lines = output_of(
        "tape", "show", path, "--json", "--kind", "round", "--learner", "b", "--until", 8
    )
    assert [json.loads(x)["record"]["global_step"] for x in lines.splitlines()] == [7, 8]
    stats = json.loads(output_of("tape", "stats", path, "--json"))
    assert (stats["contributions"], stats["participation"]) == ({"a": 12, "b": 6}, 1.0)
    assert "params: 1, peer: 1" in output_of("tape", "stats", path)
    assert "to global step 12" in output_of("tape", "verify", path)
    path.write_bytes(path.read_bytes().replace(b"bf16", b"fp32"))
    with pytest.raises(DilocoError, match="TAPE_CORRUPT"):
        output_of("tape", "verify", path)
