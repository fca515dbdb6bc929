#!/usr/bin/env bash
# Starts five nodes and measures lists in a database whose keys form one group: lists.sh [ELEMENTS [PORT-BASE]]
# ELEMENTS (1000000) of 100 bytes are pushed and popped, one per command, in ten rounds, by 16 clients at each node.
set -euo pipefail
total=${1:-1000000} base=${2:-28200}
[[ $total =~ ^[1-9][0-9]{3,}$ && $base =~ ^[0-9]+$ ]] || { echo "usage: lists.sh [ELEMENTS, 1000 or more [PORT-BASE]]" >&2 && exit 2; }
command -v redis-benchmark >/dev/null || { echo "redis-benchmark is missing: apt-get install redis-tools" >&2 && exit 2; }
dir=$(mktemp -d) cluster=''
trap '[ -z "$cluster" ] || { kill "$cluster"; wait "$cluster"; } || true; rm -rf "$dir"' EXIT
(cd "$(dirname "$0")/../.." && go build -o "$dir/starling" ./cmd/starling)
"$dir/starling" dev run --port-base "$base" --dir "$dir/nodes" >"$dir/log" 2>&1 &
cluster=$!
until grep -q '^ready' "$dir/log"; do
	kill -0 "$cluster" 2>/dev/null || { cat "$dir/log" >&2 && exit 1; }
	sleep 0.2
done
element=$(printf '%0100d' 0)

# load NODE CLIENTS REQUESTS COMMAND... prints the median latency in milliseconds. It fails if a command does.
load() {
	redis-benchmark -p $((base + 50 + $1)) --dbnum 8 -c "$2" -n "$3" --csv "${@:4}" 2> >(grep -v 'fetch server CONFIG' >&2) |
		awk -F '","' 'END { print $5 }'
}

# rate REQUESTS COMMAND... prints the commands a second of all nodes together.
rate() {
	local begin node clients=()
	begin=$(date +%s%N)
	for node in 1 2 3 4 5; do
		load "$node" 16 $(($1 / 5)) "${@:2}" >/dev/null &
		clients+=($!)
	done
	for node in "${clients[@]}"; do wait "$node" || return; done
	echo $(($1 * 1000000000 / ($(date +%s%N) - begin)))
}

# alone prints the median latency of a single client that pops 1000 elements.
alone() { rate 1000 lpush jobs "$element" >/dev/null && load 1 1 1000 rpop jobs; }

# disk prints the size of the largest data directory in MiB.
disk() { du -sm "$dir"/nodes/n? | sort -n | awk 'END { print $1 }'; }

redis-cli -p $((base + 51)) -n 8 set ready yes >/dev/null
empty=$(disk) first=$(alone)
printf '%9s %9s %7s %9s\n' ELEMENTS PUSHES/S POPS/S 'DISK MiB'
for round in {1..10}; do
	pushes=$(rate $((total / 10)) lpush jobs "$element")
	pops=$(rate $((total / 10)) rpop jobs)
	printf '%9d %9d %7d %9d\n' $((round * total / 10)) "$pushes" "$pops" "$(disk)"
done
last=$(alone)
echo "median pop of one client: $first ms at first, $last ms at last"
echo "largest node: $empty MiB at first, $(disk) MiB at last; elements left: $(redis-cli -p $((base + 51)) -n 8 llen jobs)"
scripts=$(rate $((total < 100000 ? total / 10 : 10000)) eval "redis.call('incr', KEYS[1]) redis.call('incr', KEYS[2])" 2 a b)
echo "scripts that change two keys: $scripts a second"
