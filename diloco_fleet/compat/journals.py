"""Interprets the journals of earlier releases.

Those up to release 0.4.0 have no account of work, so a report of them shows none.
"""

from decoupled_diloco.values.versions import DigestKind


def digests_conflict(published: str, applied: str) -> bool:
    """Whether the leader's and a learner's hex digest prove that their values differ.

    A learner of release 0.1.0 notes SHA-256 digests, whichever kind the leader notes.
    """
    is_comparable = bool(published) and _kind_of(published) is _kind_of(applied)
    return is_comparable and published != applied


def _kind_of(digest: str) -> DigestKind:
    try:
        return DigestKind.of(bytes.fromhex(digest))
    except ValueError:  # a damaged line
        return DigestKind.SHA256
