"""Error feedback for pushes: the codec's error in one push is added to the next."""

from learner_client.model.handles import Residual


class Feedback[R: Residual]:
    """The residuals of one learner: 4 bytes per parameter, on the host.

    A residual is added only to the first push in the same term whose base is the version that
    merged the residual's own push. A round that was rolled back or lost in a failover therefore
    leaves no residual, and none is sent twice. A replay can then tell what was added from a flag in
    the push's header.
    """

    def __init__(self) -> None:
        self._kept: dict[int, tuple[tuple[int, int], R]] = {}

    def keep(self, fragment: int, *, term: int, global_step: int, residual: R) -> None:
        """Keeps the residual of a push that the round of ``global_step`` has accepted."""
        self._kept[fragment] = (term, global_step), residual

    def take(self, fragment: int, *, term: int, base_step: int) -> R | None:
        """Returns the residual to add to an outer gradient against the version of ``base_step``.

        It is returned only once, so the caller may overwrite it with the next residual.
        """
        merged_in, residual = self._kept.get(fragment, (None, None))
        if merged_in != (term, base_step):
            return None
        del self._kept[fragment]
        return residual
