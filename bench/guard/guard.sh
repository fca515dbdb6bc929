#!/usr/bin/env bash
# Builds a commit and the working tree, and compares their performance: guard.sh COMMIT [options of ab.py]
set -euo pipefail
cd "$(dirname "$0")/../.."
commit=${1:?name the commit to compare with: make guard BASE=commit}
shift
d=$(mktemp -d)
trap 'rm -rf "$d"' EXIT
mkdir "$d/source"
git archive "$commit" | tar -C "$d/source" -x
(cd "$d/source" && go build -o "$d/old" ./cmd/starling)
go build -o "$d/new" ./cmd/starling
bench/guard/ab.py "$d/old" "$d/new" "$@"
