#!/usr/bin/env bash
# Prints how many source files one request of each kind runs, on three nodes in one process. The build takes minutes.
set -euo pipefail
cd "$(dirname "$0")/../.."
d=$(mktemp -d)
trap 'rm -rf "$d"' EXIT
go build -cover -covermode=atomic -coverpkg=./... -o "$d/entered" ./bench/guard/entered
mkdir "$d/rest" # receives the counters written at exit, which are not used
GOCOVERDIR="$d/rest" "$d/entered" "$d/out"
lines() { go tool covdata textfmt -i="$1" -o="$d/text" && awk 'NR > 1 && $NF > 0 { print $1 }' "$d/text" | sort -u; }
for i in "$d"/out/idle*; do lines "$i"; done | sort -u >"$d/idle"
for r in get put sadd-http sadd-redis set-redis setnx-redis; do
	printf '%-12s %s files\n' "$r" "$(lines "$d/out/$r" | comm -23 - "$d/idle" | sed 's/:.*//' | sort -u | grep -vc bench/guard)"
done
