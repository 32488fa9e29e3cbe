"""Draws the states of a round, as the manual shows them."""

from synchronizer_server.core.rounds import TRANSITIONS, RoundState


def diagram() -> str:
    """Returns the table as a Mermaid state diagram."""
    lines = ["stateDiagram-v2", f"    [*] --> {RoundState.COLLECTING}"]
    lines += [f"    {a} --> {b}: {what}" for (a, what), b in TRANSITIONS.items()]
    lines += [f"    {end} --> [*]" for end in (RoundState.PUBLISHED, RoundState.ABANDONED)]
    return "\n".join(lines)
