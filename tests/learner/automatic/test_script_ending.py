"""After SIGTERM, the code after the block runs only if it tells a stop from the end."""

import contextlib
import runpy
import threading
from types import SimpleNamespace

import pytest

from learner_client.automatic.script_ending import ScriptEnding
from tests.support.learner.bare_script import bare_script

SCRIPT = """
def train():
    with learner:
        {inside}
    {after}

def unrelated():
    return 1 if learner.finished else 0

train()
{outside}
"""


class Stopped(contextlib.AbstractContextManager):
    finished = draining = False
    state_dict = dict

    def __enter__(self):
        self.script = bare_script()
        ScriptEnding(self.script).on_join()

    def __exit__(self, *_):
        self.goes_on = self.script.termination.expects_stop(self)
        [(_, message)] = (x.args for x in self.script.session.warn.call_args_list)
        assert ("block runs" if self.goes_on else "block is skipped") in message


@pytest.mark.parametrize(
    ("inside", "after", "outside", "expected"),
    [
        ("pass", "if not learner.finished: save()", "", True),
        ("pass", "save(1 if learner.draining else 2)", "", True),
        ("pass", "save(learner.state_dict())", "", True),
        ("pass", "", "if callback.learner.finished: save()", True),
        ("done, rank = learner.finished, 0", "save(1 if done else 2)", "", True),
        ("callback.done: bool = learner.finished", "if callback.done: save()", "", True),
        ("state = {'learner': learner.state_dict()}", "save(state)", "", True),
        ("open(__file__, 'w').close()", "if learner.finished: save()", "", True),
        ("pass", "save()", "", False),
        ("print(learner.finished)", "save(); print(learner.finished)", "", False),
        ("if not learner.finished: save(learner.state_dict())", "save()", "", False),
        ("done, rank = learner.finished, 0", "if rank == 0: save()", "", False),
        ("pass", "if not other.finished: save(other.state_dict())", "", False),
    ],
)
def test_the_rest_of_a_script_shows_if_it_expects_a_stop(
    tmp_path, inside, after, outside, expected
):
    path = tmp_path / "train.py"
    path.write_text(SCRIPT.format(inside=inside, after=after, outside=outside))
    learner = Stopped()
    variables = {"callback": SimpleNamespace(learner=learner), "other": Stopped(), "save": print}
    runpy.run_path(str(path), {"learner": learner, **variables})
    assert learner.goes_on is expected


def test_a_script_without_source_does_not_expect_a_stop():
    learner = Stopped()
    exec("with learner: pass\nif learner.finished: pass", {"learner": learner})
    assert not learner.goes_on


@pytest.mark.parametrize(("rest", "is_warned"), [("", False), ("save()", True)])
def test_skipping_is_a_warning_only_if_there_is_code_to_skip(tmp_path, rest, is_warned):
    script, path = bare_script(), tmp_path / "train.py"
    path.write_text(f"guess(script).on_join()\nscript.termination.expects_stop(None)\n{rest}")
    variables = {"guess": ScriptEnding, "script": script, "save": lambda: None}
    # A thread has no frames of this test, whose further lines would count too.
    thread = threading.Thread(target=runpy.run_path, args=(str(path), variables))
    thread.start()
    thread.join()
    assert script.session.warn.called == is_warned
