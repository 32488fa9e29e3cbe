"""Arguments that click does not parse: a trailing ``-- COMMAND``, and several files per flag."""

import shlex
from typing import Final

import click

_LIST_FLAGS: Final = ("--data", "--held-out-data", "--data-weights")


class TakesFiles(click.Command):
    """Accepts ``--data a.txt b.txt``, which is what a shell makes of ``--data *.txt``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Repeats the flag before each further value."""
        expanded: list[str] = []
        flag = ""
        for word in args:
            if word.startswith("-"):
                flag = word.partition("=")[0].lower().replace("_", "-")
            elif flag in _LIST_FLAGS and expanded[-1].lower().replace("_", "-") != flag:
                expanded.append(flag)
            expanded.append(word)
        return super().parse_args(ctx, expanded)


class TakesCommand(click.Command):
    """Passes the words after ``--`` to the callback as ``command``, without parsing them."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parses what precedes ``--``."""
        end = args.index("--") if "--" in args else len(args)
        command = tuple(args[end + 1 :])
        if end < len(args) and not command:
            ctx.fail("no command follows --; give one, as in: -- python train.py")
        ctx.allow_extra_args = True
        try:
            extra = super().parse_args(ctx, args[:end])
        except click.NoSuchOption as error:
            if not command and any(word.endswith(".py") for word in args):
                ctx.fail(f"no option {error.option_name}; a command and its flags go after --")
            raise
        if extra and command and not ctx.resilient_parsing:
            # These may be the rest of a secret, so they are not repeated.
            ctx.fail("unexpected words before --; a value such as a code must have no spaces")
        if extra and not ctx.resilient_parsing:
            words = shlex.join(extra)
            ctx.fail(f"unexpected arguments ({words}); a command goes after --, as in: -- {words}")
        ctx.params["command"] = command
        return extra

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        """Adds the command to the usage line."""
        return [*super().collect_usage_pieces(ctx), "[-- COMMAND...]"]
