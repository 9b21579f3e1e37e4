"""The loads and their sizes."""

from dataclasses import dataclass, replace

SYSTEMS = {"kv": "kv", "nats": "NATS", "jetstream": "JetStream"}


@dataclass(frozen=True)
class Load:
    name: str
    # The subscribers of each generator, which are spread evenly over its rooms.
    sockets: int
    # The messages a second, in all rooms of a generator.
    rate: int
    secs: int
    rooms: int = 1
    # Each generator has a server to itself.
    generators: int = 1
    has_tls: bool = False
    kills: bool = False
    # The least age of kv's nodes at the start. Their shards go quiet some time after the elections.
    settle_secs: int = 0
    systems: tuple[str, ...] = tuple(SYSTEMS)

    @property
    def servers(self) -> int:
        return 3 if self.kills else self.generators

    def scaled(self, scale: float, secs: int | None) -> "Load":
        return replace(
            self,
            sockets=max(1, round(self.sockets * scale)),
            rooms=max(1, round(self.rooms * scale)),
            rate=max(1, round(self.rate * scale)),
            settle_secs=round(self.settle_secs * min(1, scale)),
            secs=secs or self.secs,
        )


LOADS = [
    Load("idle", sockets=15_000, rate=1, secs=1, generators=3, systems=("kv", "nats")),
    Load("idle-tls", sockets=5000, rate=1, secs=1, has_tls=True, systems=("kv", "nats")),
    Load("busy", sockets=1000, rate=1000, secs=5),
    Load("single", sockets=1, rate=1, secs=10, settle_secs=15, systems=("kv",)),
    Load("crowd", sockets=10_000, rate=1, secs=10, settle_secs=15),
    Load("rooms", sockets=5000, rooms=5000, rate=1000, secs=10),
    Load("kill", sockets=10_000, rate=2, secs=10, kills=True),
]
