"""The interface through which a scenario observes a fleet and injects and heals faults."""

from abc import ABC, abstractmethod
from contextlib import ExitStack
from typing import ClassVar, Self

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from diloco_fleet.chaos.conductor import Arm, Begin
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.scenario import OF_REDIS, Fault, Scenario
from diloco_fleet.chaos.targets import REDIS, REST, check_exists
from diloco_fleet.chaos.undo import Undo
from diloco_fleet.chaos.watch import Watch
from diloco_fleet.report.records import RunMetrics


class Injector(ABC):
    """Injects faults into one fleet. Use as a context manager; the fleet runs once entered.

    `heal` undoes one injection and `heal_all` undoes all of them. Both are idempotent and work
    after other failures. All methods are called from one thread.

    Attributes:
        name: the value of ``--injector`` that selects it.
    """

    name: ClassVar[str]

    def __init__(self) -> None:
        self._undo = Undo()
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
    def names(self) -> frozenset[str]:
        """Returns the names of all processes, running or not. Works before entering."""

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
    def begin(self, action: Begin) -> None:
        """Injects a fault.

        Raises:
            DilocoError: the injection failed.
        """

    def arm(self, action: Arm) -> None:
        """Arms a fault point, at which a process injects the fault into itself.

        Raises:
            DilocoError: the point cannot be armed. Containers and pods have none.
        """
        raise DilocoError(Reason.FAULT_IMPOSSIBLE, self.refusal(action.fault))

    @abstractmethod
    def heal(self, number: int) -> None:
        """Heals the injection with the given number.

        Raises:
            DilocoError: the fault cannot be healed.
        """

    def heal_all(self) -> list[str]:
        """Heals all remaining faults and returns a message for each failure."""
        return self._undo.heal_all()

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
    names = injector.names()
    for fault in scenario.faults:
        where = f"scenario {scenario.name}, fault {fault.fault}"
        why = injector.refusal(fault)
        if why:
            raise UsageError(
                Reason.FAULT_IMPOSSIBLE, f"{where}: injector {injector.name} cannot do it: {why}"
            )
        wanted = list(fault.targets)
        if fault.fault in OF_REDIS:
            wanted.append(REDIS)
        for target in wanted:
            if target != REST:
                check_exists(target, names, where)
