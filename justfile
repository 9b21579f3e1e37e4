# For people. A change must pass .ci/run, which calls cargo directly. Recipes that measure build the server with `-p kv-server`:
# a build of the whole workspace has features for tests.

# Formatting, lints and docs, without writing anything.
check:
    cargo fmt --all -- --check
    cargo clippy --locked --workspace --all-targets --features kv-bench/peers,kv-bench/micro,kv-bench/scale -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --features kv-bench/peers,kv-bench/micro,kv-bench/scale

# The same, fixing what can be fixed.
fix:
    cargo fmt --all
    cargo clippy --fix --allow-dirty --workspace --all-targets

# Formats one crate, and runs its unit tests with incremental compilation. Further arguments go to `cargo test`.
quick crate *args:
    cargo fmt --package {{crate}}
    CARGO_INCREMENTAL=1 cargo test --locked --package {{crate}} --lib {{args}}

# The checks that take hours, with their records: `just long --list`, `just long seeds fuzz`.
long *steps:
    .ci/long {{steps}}

# The README's tests. .ci/run adds the slow ones.
test:
    cargo test --locked --workspace

# A tarball, a .deb and the image's build context, in target/packages. `just long packages` tests them.
packages *args:
    packaging/build {{args}}

# A cluster of three in one process, with a prompt.
playground:
    cargo playground

# A chat in the browser, on the playground. Needs Node.js.
chat:
    npm --prefix kv-client/js run chat

# Simulated clusters under faults: `just sim 1 500` runs 500 seeds from 1 on.
sim seed="1" runs="100":
    cargo run --profile sim -p kv-sim -- --seed {{seed}} --runs {{runs}}

# Every directed network of five nodes, held and healed: 8 minutes of CPU.
networks:
    cargo run --profile sim -p kv-sim -- --networks --brief

# Fourteen simulated days on two cores, added up in tests/records/simulated.txt. Every point of the core that runs come to must be reached.
sim-long:
    cargo run --profile sim -p kv-sim -- --campaign tests/records/simulated.txt --days 14 --jobs 2 --brief --points --points-required runs

# A century on two cores. Stop it when you like: what was simulated is in tests/records/simulated.txt, and the next start goes on.
sim-century:
    cargo run --profile sim -p kv-sim -- --campaign tests/records/simulated.txt --days 36525 --jobs 2 --brief

# Compares kv with etcd, NATS and Valkey (30 minutes with `--rounds 3`), and rewrites docs/benchmarks.md. `--render` only rewrites.
[positional-arguments]
benchmarks *args:
    tests/bench/scripts/benchmarks "$@"

# The same load on kv, etcd, NATS and Valkey (`etcd`, `nats-server` and `valkey-server` in PATH), without changing the manual.
# `just peers --bounds` measures scans, watches, transactions and expiry beside etcd instead, and `--members 1,2` one host by its members.
[positional-arguments]
peers *args:
    cargo build --release -p kv-server
    cargo run --release -p kv-bench --features peers --bin peers -- "$@"

# Instructions an operation of fixed loads on the core, counted by callgrind, beside those of the releases.
instructions *args:
    .ci/instructions {{args}}

# What three nodes cost while nobody asks, with so many shards each: `just idle 30 12 100 1000` measures 30 s of each.
idle secs *shards:
    cargo build --profile dist -p kv-server -p kv-client
    python3 -B tests/bench/scripts/idle.py {{secs}} {{shards}}

# The time that the replacement of a dead node takes with 1 GiB, and its cost to clients: `just members`, or `MIB=64 just members repair`.
members *parts:
    cargo build --profile dist -p kv-server -p kv-client
    python3 -B tests/bench/scripts/members.py {{parts}}

# Data far larger than memory. `just large --page` rewrites its table in docs/benchmarks.md; tests/bench/storage.md has the other parts.
[positional-arguments]
large *args:
    cargo build --profile dist -p kv-server -p kv-client
    python3 -B tests/bench/scripts/large "$@"

# Compression, deletes, expiry, many shards and repair with public data, beside RocksDB: `just real-data sizes cpu --older DIR`.
# `just real-data --page` rewrites the tables of compression in docs/benchmarks.md.
[positional-arguments]
real-data *args:
    cargo build --profile dist -p kv-server -p kv-client
    tests/bench/scripts/real-data "$@"

# The manual's picture of the page; `just pictures --help` has all screens, and the page's cost. Needs chromium.
[positional-arguments]
pictures *args:
    .ci/python
    cargo build --release -p kv-server -p kv-client
    KV_PROGRAMS=target/release PYTHONPATH=tests/bench/scripts target/python/bin/python -B tests/observe/pictures.py "$@"

# Compares the Python package with redis-py and grpcio, and Celery and limits on kv and on Valkey. Needs valkey-server.
python:
    .ci/python
    cargo build --profile dist -p kv-server -p kv-client
    cargo build --profile dist -p kv-python
    target/python/bin/python kv-client/python/develop.py target/dist/libkv_python.so
    target/python/bin/python -B tests/bench/scripts/python_cost.py
    target/python/bin/python -B tests/bench/scripts/python_features.py

# What snapshots cost their readers and the writers: `just snapshots`, or `just snapshots --rows shards scan`.
snapshots *args:
    .ci/python
    cargo build --profile dist -p kv-server -p kv-client
    target/python/bin/python -B tests/bench/scripts/snapshots.py target/dist {{args}}

# The cost of TLS and users, and the latency beside a burst of handshakes or another user's flood.
security:
    cargo build --profile dist -p kv-server -p kv-client
    python3 -B tests/bench/scripts/security_cost.py

# Where the CPU of three nodes goes under a load, by stage and as a flame graph: `just flame put 64`, `just flame async 64`, `just flame get 256 gets.svg`.
flame mix out *svg:
    python3 -B tests/bench/scripts/flame.py {{mix}} {{out}} {{svg}}

# Time of what each operation passes (codec, log, apply, ring) and of the checker, beside the last run's: `just micro apply` for one group.
micro *args:
    cargo bench -p kv-bench --features micro --bench micro -- {{args}}

# The planner and the maps with 1,024 members and 16,384 shards, without data: a join, the bytes of its changes, the time of routing.
scale *args:
    cargo run --release -p kv-bench --features scale --bin scale -- {{args}}

# Ten times the load that a cluster can bear.
overload:
    cargo run --profile sim -p kv-sim -- --overload

# Crashes one machine of a recorded run at every step of its disk, in about so many legal states of it.
crash-points states="1000000" seed="1":
    cargo run --profile sim -p kv-sim -- --crash-points --states {{states}} --seed {{seed}}

# Real processes under faults: `just chaos --nemesis kill,partition --secs 120 --seed 7`, or `just chaos --list`.
chaos *args:
    cargo build --release -p kv-server
    cargo run --release -p kv-tests --bin chaos -- {{args}}

# Judges a history, or a cluster of one's own: `just verify run.jsonl --cluster 127.0.0.1:7101 --secs 30 --page run.html`.
verify *args:
    cargo run --release -q -p kv-tests --bin check -- {{args}}

# Clients that mean harm, against a real cluster: `just attack --kind pings,idle --secs 5`, or `just attack --list`; `--kind overload`
# offers ten times what the cluster bears. Needs a machine that does nothing else.
attack *args:
    cargo build --release -p kv-server
    cargo run --release -p kv-tests --bin attack -- {{args}}

# Upgrades a cluster of the last release node by node, under load. No call may fail.
upgrade secs="120":
    SECS={{secs}} RECORDS=target/records .ci/long --again upgrade

# Every nemesis for two minutes, one after the other, added up in tests/records/chaos.jsonl; needs root and its tools.
chaos-each secs="120" seed="1":
    cargo build --release -p kv-server
    cargo build --release -p kv-tests --bin chaos
    for nemesis in $(target/release/chaos --list | sed -n 's/^\([a-z-]*\)  *[^ ].*/\1/p' | grep -v -x -e each -e nodes -e upgrade); do \
        target/release/chaos --nemesis $nemesis --secs {{secs}} --seed {{seed}} --campaign tests/records/chaos.jsonl || exit 1; \
    done

# Plants known bugs one by one: the simulator must find each.
mutants:
    @cargo run -q -p kv-sim -- --mutants

# Regenerates the tables of docs/reliability.md and tests/records/README.md from the files in tests/records.
reliability:
    .ci/long --table
    KV_REGENERATE=1 cargo test --workspace --test system reliability::

# Each fuzz target under libFuzzer. `just fuzz 600 log` takes ten minutes for each target whose name has `log` in it.
fuzz secs="120" only="":
    .ci/fuzz {{secs}} {{only}}

# What a target makes of one input, such as one that failed and was written to target/fuzzing: `just fuzz-one fuzz::log FILE`.
# Those of the server are in `"kv-server --lib"`.
fuzz-one target input package="kv-sim --test sim":
    KV_FUZZ_INPUT={{absolute_path(input)}} cargo test -p {{package}} -- --nocapture {{target}}

# The generated gRPC code and its descriptor set, from the protos.
regenerate:
    KV_REGENERATE=1 cargo test --workspace --test generated

# The traces of the golden scripts in tests/sim/scripts. Their expectations are checked all the same.
regenerate-scripts:
    KV_REGENERATE=1 cargo test --workspace --test sim scripts::

# Lists the breaking changes to the public Rust API since the last release. Builds cargo-semver-checks if it is missing.
compatible:
    RECORDS=target/records .ci/long --again compatible

# The alert rules, with their tests; needs promtool, which Debian's package `prometheus` has.
alerts:
    promtool check rules docs/alerts/alerts.yml
    promtool test rules docs/alerts/alerts_test.yml

# Advisories, licences, bans, sources.
deny:
    cargo deny check
