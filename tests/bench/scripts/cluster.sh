# Starts and ends nodes for the scripts that source it: those beside this file, and those in tests/system/releases.
#
# The programs kv-server and kv come from the directory BIN (target/dist). Node N listens on the ports PORT+N, PORT+100+N and
# PORT+200+N (PORT is 7100). FLAGS are further flags for every server. Data and logs are in $dir, below TMPDIR. When the script
# exits, all its processes end and the data go; the logs stay if it has failed.

BIN=${BIN:-target/dist}
PORT=${PORT:-7100}
read -ra flags <<<"${FLAGS:-}"
dir=$(mktemp -d "${TMPDIR:-/tmp}/kv-$(basename "$0").XXXX")
# The process of each running node, by its number.
pids=()

client() { echo "127.0.0.1:$((PORT + $1))"; }
peer() { echo "127.0.0.1:$((PORT + 100 + $1))"; }
kv() { "$BIN/kv" "$@"; }
millis() { echo $(($(date +%s%N) / 1000000)); }

KV_ENDPOINTS=$(client 1),$(client 2),$(client 3)
export KV_ENDPOINTS

# start_node NODE FLAGS...
start_node() {
    "$BIN/kv-server" serve --client "$(client "$1")" --http "127.0.0.1:$((PORT + 200 + $1))" --data "$dir/data/$1" "${@:2}" \
        "${flags[@]}" >>"$dir/log$1" 2>&1 &
    pids[$1]=$!
}

# founders FIRST LAST: the value of --cluster for these nodes.
founders() { for n in $(seq "$1" "$2"); do echo "$n=$(peer "$n")"; done | paste -sd,; }

# start_cluster FIRST LAST FLAGS...: starts these nodes as one cluster, on the data that they have.
start_cluster() {
    local members n
    members=$(founders "$1" "$2")
    for n in $(seq "$1" "$2"); do start_node "$n" --node "$n" --cluster "$members" "${@:3}"; done
}

# new_cluster NODES FLAGS...: replaces all nodes by a cluster without data, and waits until it serves.
new_cluster() {
    end_nodes KILL
    rm -rf "$dir/data"
    start_cluster 1 "$@"
    kv status --wait 60s >/dev/null
    # If the ports were taken, another cluster has answered.
    sleep 1
    all_run
}

all_run() { for pid in "${pids[@]}"; do kill -0 "$pid" || return 1; done; }

# end_nodes SIGNAL [NODES...]: ends these nodes or all, at the same time, and waits for them.
end_nodes() {
    local signal=$1 n
    shift
    [ $# -gt 0 ] || set -- "${!pids[@]}"
    {
        for n in "$@"; do kill -"$signal" "${pids[n]}" || true; done
        for n in "$@"; do
            wait "${pids[n]}" || true
            unset 'pids[n]'
        done
    } 2>/dev/null
}

# resident_mib NODE
resident_mib() { awk '/VmRSS/ { print int($2 / 1024) }' "/proc/${pids[$1]}/status"; }
# cpu_ticks NODE: its CPU time so far, in hundredths of a second.
cpu_ticks() { awk '{ print $14 + $15 }' "/proc/${pids[$1]}/stat"; }

# print_usage SECS: prints the CPU that each node takes in the next seconds, and its memory afterwards.
print_usage() {
    local before=() n
    for n in "${!pids[@]}"; do before[n]=$(cpu_ticks "$n"); done
    sleep "$1"
    for n in "${!pids[@]}"; do
        awk -v node="$n" -v spent=$(($(cpu_ticks "$n") - before[n])) -v secs="$1" -v mib="$(resident_mib "$n")" \
            'BEGIN { printf "  node %d: %.2f %% of a core, %d MiB\n", node, spent / secs, mib }'
    done
}

clean_up() {
    local status=$? pid
    end_nodes KILL
    for pid in $(jobs -pr); do { kill -KILL "$pid" && wait "$pid"; } 2>/dev/null || true; done
    rm -rf "$dir/data"
    if [ $status = 0 ]; then rm -rf "$dir"; else echo "the logs are in $dir" >&2; fi
}
trap clean_up EXIT
