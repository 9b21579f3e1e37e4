"""The list of scenarios."""

from collections.abc import Callable
from dataclasses import dataclass

from io_errors import recovering, serving
from io_errors.faults import FAULTS
from io_errors.run import Run
from io_errors.templates import CHECKPOINTED, EMPTY, HOST, LAGGING, LONG_WAL, Recipe

SINGLE_FAULTS = ("eio", "eacces", "enospc", "emfile")
# A smaller choice for code that runs only once, and normally gives up at the first error.
MAIN_FAULTS = ("eio", "eio-lasting", "changed-owner", "full-disk")


@dataclass(frozen=True)
class Scenario:
    name: str
    recipe: Recipe
    play: Callable[[Run], None]
    # A pattern for the names of the calls to fail.
    calls: str = "*"
    # The faults to inject.
    faults: tuple[str, ...] = tuple(FAULTS)
    # A pattern for calls to fail even if an earlier scenario covers them, because an error has other consequences here.
    repeated_calls: str = ""
    # Patterns for calls that the scenario exists to reach. The control runs must make them.
    expected_calls: tuple[str, ...] = ()


# A call is failed in the first scenario that makes it.
SCENARIOS = {
    scenario.name: scenario
    for scenario in [
        Scenario(
            "rare-checkpoints",
            CHECKPOINTED,
            serving.rare_checkpoints,
            calls="log-*",
            expected_calls=("* rename log/next.new *",),
        ),
        Scenario("restart", CHECKPOINTED, serving.restart, expected_calls=("* rename checkpoints/*",)),
        Scenario("recycling", LONG_WAL, serving.recycling, calls="log-*", expected_calls=("* rename log/#.log *",)),
        Scenario("first-start", EMPTY, serving.first_start, faults=MAIN_FAULTS, expected_calls=("* rename identity*",)),
        Scenario("split", CHECKPOINTED, serving.split),
        Scenario(
            "hard-linked-copy",
            CHECKPOINTED,
            serving.hard_linked_copy,
            # The manual says that a node without free space writes into the copy.
            faults=tuple(name for name in FAULTS if name not in ("enospc", "full-disk")),
        ),
        Scenario("host", HOST, serving.start_and_write, calls="kv-server * member-#/identity *", repeated_calls="*"),
        Scenario("receive-snapshot", LAGGING, serving.receive_snapshot, expected_calls=("* link checkpoints/*",)),
        Scenario("send-snapshot", LAGGING, serving.send_snapshot, repeated_calls="* read checkpoints/*"),
        Scenario(
            "deleted-files",
            CHECKPOINTED,
            serving.deleted_files,
            # No node can write its files back to a disk that keeps failing.
            faults=SINGLE_FAULTS,
            repeated_calls="*",
        ),
        Scenario(
            "recover",
            LAGGING,
            recovering.recover_cluster,
            faults=MAIN_FAULTS,
            repeated_calls="*",
            expected_calls=("* link checkpoints/*",),
        ),
        Scenario(
            "recover-host",
            HOST,
            recovering.recover_host,
            calls="* member-#/*",
            faults=("eio", "eio-lasting"),
            repeated_calls="*",
            expected_calls=("* *stat member-#/identity *",),
        ),
    ]
}
