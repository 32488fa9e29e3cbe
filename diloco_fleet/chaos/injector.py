"""The interface through which a scenario observes a fleet and injects and heals faults."""

from abc import ABC, abstractmethod
from contextlib import ExitStack
from typing import ClassVar, Self

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.scenario import Fault, Scenario
from diloco_fleet.chaos.targets import REST, check_exists
from diloco_fleet.chaos.undo import ActiveFault
from diloco_fleet.chaos.watch import Watch
from diloco_fleet.report.records import RunMetrics


class Injector(ABC):
    """Injects faults into one fleet. Use as a context manager; the fleet runs once entered.

    `heal` undoes one injection and `heal_all` undoes all of them. Both are idempotent and work
    after other failures. All methods are called from one thread.

    Attributes:
        name: the value of ``--injector`` that selects it.
        names: the names of all processes, running or not. They are known before entering.
    """

    name: ClassVar[str]
    names: frozenset[str]

    def __init__(self) -> None:
        self._active: dict[int, ActiveFault] = {}
        self._stack = ExitStack()

    @abstractmethod
    def refusal(self, fault: Fault) -> str:
        """Returns why a fault cannot be injected; empty if it can. Called before entering."""

    def check_machine(self) -> None:  # noqa: B027 - a fleet that runs already needs nothing
        """Checks that this machine can start the fleet. Called before entering.

        Raises:
            UsageError: names what is missing and how to get it.
        """

    @abstractmethod
    def _reach_fleet(self) -> Watch:
        """Starts the fleet or connects to it. What must be closed goes onto ``_stack``."""

    def __enter__(self) -> Self:
        """Starts the fleet, or starts watching a running one.

        Raises:
            DilocoError: the fleet cannot be started or watched.
        """
        try:
            self._watch = self._stack.enter_context(self._reach_fleet())
        except BaseException:
            self._stack.close()
            raise
        self._stack.callback(self.heal_all)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Heals all faults and stops what was started. Safe without `__enter__`."""
        self._stack.close()

    @abstractmethod
    def look(self) -> Sample:
        """Returns the fleet's current state without blocking for long."""

    @abstractmethod
    def _inject(self, action: Begin, active: ActiveFault) -> None:
        """Makes the changes of a fault that `refusal` has accepted."""

    def begin(self, action: Begin) -> None:
        """Injects a fault, or arms the fault point at which a process injects it into itself.

        Raises:
            DilocoError: the injection failed.
        """
        self._inject(action, self._active.setdefault(action.number, ActiveFault()))

    def heal(self, number: int) -> None:
        """Heals the injection with the given number.

        Raises:
            DilocoError: the fault cannot be healed, or it was not in force as planned.
        """
        if number in self._active:
            self._active[number].undo()
            self._active.pop(number).check()

    def heal_all(self) -> list[str]:
        """Heals all remaining faults and returns a message for each failure."""
        unhealed = []
        for number in sorted(self._active, reverse=True):
            try:
                self._active[number].undo()
            except DilocoError as error:
                unhealed.append(f"injection {number}: {error.message}")
        return unhealed

    def settle(self) -> None:  # noqa: B027 - a fleet that ran before is left running
        """Stops a fleet that was started for the scenario, and waits for it to exit."""

    @abstractmethod
    def metrics(self) -> RunMetrics:
        """Returns the metrics that the fleet has written."""

    def sync_interval(self) -> int | None:
        """Returns the configured H; None if it is unknown."""
        return self._watch.ask(lambda settings: int(settings.sync_interval))

    def recipe(self) -> str | None:
        """Returns the name of the run's recipe; None if it is unknown."""
        return self._watch.ask(lambda settings: settings_from_proto(settings).recipe)


def refuse_impossible(injector: Injector, scenario: Scenario) -> None:
    """Rejects faults that the injector or its fleet does not support, before anything starts.

    Raises:
        UsageError: FAULT_IMPOSSIBLE with the reason, TARGET_NOT_FOUND.
    """
    for fault in scenario.faults:
        where = f"scenario {scenario.name}, fault {fault.fault}"
        if why := injector.refusal(fault):
            raise UsageError(
                Reason.FAULT_IMPOSSIBLE, f"{where}: injector {injector.name} cannot do it: {why}"
            )
        for target in fault.targets:
            if target != REST:
                check_exists(target, injector.names, where)
