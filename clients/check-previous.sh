#!/usr/bin/env bash
# Runs the scenarios of the previous release, with its Python and TypeScript clients, against the server of this one.
# STARLING names the server's binary; by default it is bin/starling, from `make build`. A shallow clone lacks that release.
set -euo pipefail
cd "$(dirname "$0")/.."
export STARLING=${STARLING:-$PWD/bin/starling} PYTHONDONTWRITEBYTECODE=1
[ -x "$STARLING" ] || { echo "$STARLING is missing: run make build" >&2; exit 1; }

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
installed=$work/installed
mkdir "$work/source" "$installed"
git archive 5fe3a978 | tar -x -C "$work/source" # the commit of bin/starling-0.8
git init --quiet "$work/source"                 # build.sh lists the files with git
cd "$work/source/clients"
# This is the upgrade step in the changelog for a delete with an ETag, in a bucket that is not linearizable.
sed -i '/^delete /s/"ifMatch": "$etag"/&, "context": "$context"/' scenarios/scenarios.txt
# The Go client of 0.8 omits the prefix /v1, so this release refuses it. So does one request of the test itself.
sed -i -e '/^\s*"go\(-nginx\)\?": *nil,$/d' -e 's|"/cluster"|"/v1/cluster"|' scenarios/scenarios_test.go

python3 -m venv "$installed/venv"
python=$installed/venv/bin/python
PYTHON=$python ./build.sh "$installed"
"$python" -m pip install --quiet --disable-pip-version-check --no-compile gunicorn==27.0.1 "$installed"/*.whl
npm install --prefix "$installed" --loglevel=error --no-audit --no-fund "$installed"/*.tgz
(cd typescript && npm ci --loglevel=error && cp -R "$installed/node_modules/@starling-kv/client/dist" . && npx tsc)

STARLING_CLIENTS=$installed CHAOS_BINARY=$STARLING go test -tags clients -count=1 -vet=off -v ./scenarios
# The scenarios do not cover offline sync.
(cd typescript && node --test build/test/sync/cluster.test.js)
