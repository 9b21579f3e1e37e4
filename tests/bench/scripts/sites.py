"""Measures the latency of one caller with three nodes in one, two and three sites, for docs/availability.md.

Proxies on loopback put a round trip of 40 ms between the sites, for nodes and for clients. The leaders are in site a.
"""

import signal
from argparse import ArgumentParser
from pathlib import Path

from distance import Proxies
from launcher import Cluster, free_address, ms

ROUND_TRIP_SECS = 0.04
LAYOUTS = ("aaa", "aab", "abc")
KEYS = 100
# Each column with its operation, and the further flags of `kv bench`.
COLUMNS = {
    "put": ("put", ""),
    "async put": ("put", "--async"),
    "get": ("get", ""),
    "bounded get": ("get", "--consistency bounded=1s"),
    "stale get": ("get", "--consistency stale"),
}


class Sites(Cluster):
    """A node in each of these zones. Its clients are in the zone `here`."""

    def __init__(self, zones: str, programs: Path) -> None:
        super().__init__(list(zones), "--shards 3 --shards-per-node 0", programs=programs)
        self.here = "a"
        self.proxies = Proxies(spares_open_connections=False)
        self.proxies.round_trip_secs = ROUND_TRIP_SECS
        self.far_addresses: dict[str, str] = {}

    def seen_from(self, zone: str, number: int, address: str) -> str:
        """The address by which a zone reaches a port of a node."""
        if zone == self.zones[number - 1]:
            return address
        if address not in self.far_addresses:
            self.far_addresses[address] = self.proxies.add(lambda: address)
        return self.far_addresses[address]

    def address_flags(self, number: int) -> str:
        zone = self.zones[number - 1]
        routes = {other: self.seen_from(zone, other, peer) for other, peer in enumerate(self.peers, 1)}
        # A node announces its own entry. Nothing listens there, so no connection bypasses a proxy.
        routes[number] = free_address()
        founders = ",".join(f"{other}={route}" for other, route in routes.items())
        return f"--cluster {founders} --peer-listen {self.peers[number - 1]}"

    def endpoints(self, has_token: bool = False) -> str:
        addresses = (self.seen_from(self.here, number, node.client) for number, node in enumerate(self.nodes, 1))
        return f"{','.join(addresses)}?zone={self.here}"


def measure(cluster: Sites, secs: int) -> None:
    cluster.kv("config set leader-zone a")
    cluster.until_placed()
    cluster.keys = KEYS
    cluster.value_bytes = 100
    cluster.bench("--fill --count 1")

    for here in sorted(set(cluster.zones))[:2]:
        cluster.here = here
        cells = [", ".join(cluster.zones), cluster.here]
        for operation, flags in COLUMNS.values():
            report = cluster.bench(f"--mix {operation} --out 1 --warm-up 500ms --duration {secs}s {flags}")
            median = ms(report, operation, "p50")
            cells.append(f"{median:.0f}" if median >= 10 else f"{median:.1f}")
        print("|", " | ".join(cells), "|", flush=True)


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of kv and kv-server")
    parser.add_argument("--secs", type=int, default=2, help="the length of each measurement")
    options = parser.parse_args()

    # Otherwise SIGTERM would end the script at once, and leave the nodes running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print("|", " | ".join(["nodes in", "client in", *COLUMNS]), "|")
    print("|---" * (2 + len(COLUMNS)) + "|")
    for zones in LAYOUTS:
        with Sites(zones, options.programs.resolve()) as cluster:
            measure(cluster, options.secs)


if __name__ == "__main__":
    main()
