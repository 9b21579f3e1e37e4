"""Three nodes, of which the last can be moved far away. Proxies on loopback delay its links, which needs no root."""

import asyncio
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from launcher import Cluster, free_address

DISTANT = 3
PIECE_BYTES = 1 << 16
# In each direction a connection has at most so many pieces under way. Then its sender waits.
PIECES_MAX = 1024


class Proxies:
    """Proxies with a common round trip. They run in a thread until the program ends."""

    def __init__(self, spares_open_connections: bool) -> None:
        self.round_trip_secs = 0.0
        self.spares_open_connections = spares_open_connections
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def add(self, target: Callable[[], str]) -> str:
        """Returns the address of a new proxy. It asks for its target at each connection."""

        async def carry(near_reader: asyncio.StreamReader, near_writer: asyncio.StreamWriter) -> None:
            with suppress(OSError):
                far_reader, far_writer = await asyncio.open_connection(*host_and_port(target()))
                await asyncio.gather(self.delay(near_reader, far_writer), self.delay(far_reader, near_writer))
            near_writer.close()

        address = free_address()
        asyncio.run_coroutine_threadsafe(asyncio.start_server(carry, *host_and_port(address)), self.loop).result()
        return address

    async def delay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        pieces: asyncio.Queue[tuple[float, bytes] | None] = asyncio.Queue(PIECES_MAX)
        is_spared = self.spares_open_connections and not self.round_trip_secs

        async def receive() -> None:
            with suppress(OSError):
                while piece := await reader.read(PIECE_BYTES):
                    delay_secs = 0 if is_spared else self.round_trip_secs / 2
                    await pieces.put((time.monotonic() + delay_secs, piece))
            await pieces.put(None)

        receiving = asyncio.create_task(receive())
        with suppress(OSError):
            while delayed := await pieces.get():
                due, piece = delayed
                await asyncio.sleep(due - time.monotonic())
                writer.write(piece)
                await writer.drain()
        receiving.cancel()
        writer.close()


class DistantCluster(Cluster):
    """The distant node keeps its leaderships. Its links have no delay until their round trip is set."""

    def __init__(self, flags: str, programs: Path) -> None:
        # Otherwise SIGTERM would end the script at once, and leave the nodes running.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        super().__init__(DISTANT, flags, programs=programs)
        self.to_peers = Proxies(spares_open_connections=False)
        # The other nodes pass calls on by this address too. They stay near if they have connected before.
        self.to_clients = Proxies(spares_open_connections=True)

    def start(self, flags: str = "") -> None:
        super().start(flags)
        self.kv("config set slow-ms 0")

    def address_flags(self, number: int) -> str:
        founders = ",".join(f"{other}={self.route(number, other)}" for other in range(1, DISTANT + 1))
        flags = f"--cluster {founders} --peer-listen {self.peers[number - 1]}"
        if number == DISTANT:
            flags += f" --client-address {self.to_clients.add(lambda: self.node(DISTANT).client)}"
        return flags

    def route(self, number: int, other: int) -> str:
        if number == other:
            # A node announces this address. Nothing listens there, so no connection bypasses a proxy.
            return free_address()
        peer = self.peers[other - 1]
        return self.to_peers.add(lambda: peer) if DISTANT in (number, other) else peer


def host_and_port(address: str) -> tuple[str, int]:
    host, port = address.split(":")
    return host, int(port)
