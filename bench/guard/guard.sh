#!/usr/bin/env bash
# Builds a commit and the working tree, and compares their performance: guard.sh COMMIT [options of ab.py]
# If LARGE is set, even to nothing, it also runs ./large with the options in that variable.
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
status=0
bench/guard/ab.py "$d/old" "$d/new" --sources "$d/source" . "$@" || status=$?
if [[ -v LARGE ]]; then
	read -ra options <<<"$LARGE"
	go build -o "$d/large" ./bench/guard/large
	"$d/large" "$d/old" "$d/new" "${options[@]}"
fi
exit "$status"
