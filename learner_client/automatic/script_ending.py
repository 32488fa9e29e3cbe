"""Reads whether the rest of a script tells a stop from the end of the run.

After SIGTERM, the code after the ``with`` block must run if it saves a checkpoint, and must not if
it takes the model as final. Nothing that the script has done by then shows which it will do: it may
first read ``finished`` after the block, or read it only for its log. Its source does show it.
"""

from __future__ import annotations

import ast
import contextlib
import inspect
import linecache
import sysconfig
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Final

from decoupled_diloco.errors import Reason
from learner_client.services.script import Guess, Script

_STATES: Final = ("finished", "draining")
_SCOPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
_LIBRARIES: Final = ("<frozen ", sysconfig.get_path("stdlib"))


class ScriptEnding(Guess):
    """Lets the code after the ``with`` block run after SIGTERM, if it seems to expect a stop."""

    name = "script_ending"

    def __init__(self, script: Script) -> None:
        super().__init__(script)
        self._lines: dict[str, list[str]] = {}
        self._keep_source()

    def on_join(self) -> None:
        """Takes over the decision at the end of the block."""
        self._keep_source()
        self.script.termination.expects_stop = self._expects_stop

    def _keep_source(self) -> None:
        """Keeps the source of the calling functions, because files change during a long run."""
        for path in {frame.f_code.co_filename for frame in _callers()} - self._lines.keys():
            self._lines[path] = linecache.getlines(path)

    def _expects_stop(self, learner: object) -> bool:
        """Whether any calling function `handles_stop`. It warns unless there is nothing to run."""
        frames = [(x, "".join(self._lines.get(x.f_code.co_filename, ()))) for x in _callers()]
        expects_stop = any(_frame_handles_stop(*each, learner) for each in frames)
        if expects_stop or any(_has_own_code_left(*each) for each in frames):
            outcome = (
                "runs, because it seems" if expects_stop else "is skipped, as it does not seem"
            )
            self.warn(
                Reason.ENDING_GUESSED,
                f"SIGTERM has cut the training short. The code after the with block {outcome} to "
                "expect that. Pass exit_on_sigterm=False if it saves a checkpoint, and True if it "
                "saves a final model",
            )
        return expects_stop


def _frame_handles_stop(frame: FrameType, source: str, learner: object) -> bool:
    """Applies `handles_stop` to a running function. False if its source is not available."""
    if {*_STATES, "state_dict"}.isdisjoint(frame.f_code.co_names):
        return False
    try:
        return handles_stop(source, frame.f_lineno, {**frame.f_globals, **frame.f_locals}, learner)
    except SyntaxError:
        return False


def _has_own_code_left(frame: FrameType, source: str) -> bool:
    """Whether a function of the script itself may have statements after the current one."""
    if frame.f_code.co_filename.startswith(_LIBRARIES) or "-packages" in frame.f_code.co_filename:
        return False
    try:
        return not source or bool(_nodes_of_scope(source, frame.f_lineno)[1])
    except SyntaxError:
        return True


def handles_stop(source: str, line: int, variables: Mapping[str, object], learner: object) -> bool:
    """Whether the rest of a function branches on a learner's end, or takes its ``state_dict``.

    Either may go through a variable, as in ``is_complete = learner.finished``.

    Args:
        source: the function's file.
        line: a line of the statement that is ending. Of a ``with`` block, its first.
        variables: the function's variables by name.
        learner: the learner or island.

    Raises:
        SyntaxError: the source is not Python.
    """
    nodes, later = _nodes_of_scope(source, line)

    def find_uses(*members: str) -> set[ast.AST]:
        """Returns the reads of these members of the learner, and later uses of their results."""
        reads: set[ast.AST] = {
            node
            for node in nodes
            if isinstance(node, ast.Attribute)
            and node.attr in members
            and _value_of(node.value, variables) is learner
        }
        names = {name for name, value in _assignments(nodes) if reads & set(ast.walk(value))}
        uses = (node for node in later if isinstance(node, ast.Name | ast.Attribute))
        return reads | {node for node in uses if ast.unparse(node) in names}

    tests = (x.test for x in later if isinstance(x, ast.If | ast.IfExp))
    tested = {node for test in tests for node in ast.walk(test)}
    return bool(tested & find_uses(*_STATES) or set(later) & find_uses("state_dict"))


def _nodes_of_scope(source: str, line: int) -> tuple[list[ast.AST], list[ast.AST]]:
    """Returns the nodes of the function around a line, and those after that line's statement."""
    tree = ast.parse(source)
    statements = (x for x in ast.walk(tree) if isinstance(x, ast.stmt))
    # The walk is breadth first, so the innermost statement comes last.
    around = [x for x in statements if x.lineno <= line <= (x.end_lineno or 0)]
    if not around:
        return [], []
    scope: ast.AST = next((x for x in reversed(around) if isinstance(x, _SCOPES)), tree)
    nodes = list(_own_nodes(scope))
    return nodes, [x for x in nodes if getattr(x, "lineno", 0) > (around[-1].end_lineno or line)]


def _callers() -> Iterator[FrameType]:
    """Yields this thread's frames outside the library."""
    frame = inspect.currentframe()
    while frame is not None:
        if not frame.f_globals.get("__name__", "").startswith("learner_client."):
            yield frame
        frame = frame.f_back


def _own_nodes(scope: ast.AST) -> Iterator[ast.AST]:
    """Yields a scope's nodes, without the functions that it defines."""
    for child in ast.iter_child_nodes(scope):
        if not isinstance(child, _SCOPES):
            yield child
            yield from _own_nodes(child)


def _assignments(nodes: list[ast.AST]) -> Iterator[tuple[str, ast.expr]]:
    """Yields each target as text, with the expression that it gets."""
    for node in nodes:
        match node:
            case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
                yield from zip(map(ast.unparse, targets), values, strict=False)
            case ast.Assign(targets=targets, value=value):
                yield from ((ast.unparse(x), value) for x in targets)
            case ast.AnnAssign(target=target, value=ast.expr() as value):
                yield ast.unparse(target), value


def _value_of(node: ast.expr, variables: Mapping[str, object]) -> object:
    """Returns the value of a name such as ``callback.learner``, and None for anything else."""
    if isinstance(node, ast.Attribute):
        with contextlib.suppress(Exception):  # A property of the script may raise anything.
            return getattr(_value_of(node.value, variables), node.attr)
    return variables.get(node.id) if isinstance(node, ast.Name) else None
