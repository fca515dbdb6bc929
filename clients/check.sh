#!/usr/bin/env bash
# Builds both packages, installs them outside the checkout, and runs their type checkers, their tests and the shared scenarios.
# The linters run in `make check`. STARLING names the server's binary; by default it is bin/starling, from `make build`.
set -euo pipefail
cd "$(dirname "$0")"
export STARLING=${STARLING:-$PWD/../bin/starling} PYTHONDONTWRITEBYTECODE=1
[ -x "$STARLING" ] || { echo "$STARLING is missing: run make build" >&2; exit 1; }

installed=$(mktemp -d)
trap 'rm -rf "$installed"' EXIT
python3 -m venv "$installed/venv"
python=$installed/venv/bin/python
PYTHON=$python ./build.sh "$installed"
"$python" -m pip install --quiet --disable-pip-version-check --no-compile -c ../.ci/lint/requirements.txt mypy "$installed"/*.whl
npm install --prefix "$installed" --loglevel=error --no-audit --no-fund "$installed"/*.tgz

(cd python && "$python" -m mypy --cache-dir=/dev/null)
"$python" -m unittest discover -s python/tests
(cd typescript && npm ci --loglevel=error && cp -R "$installed/node_modules/@starling-kv/client/dist" . && npm test)
STARLING_CLIENTS=$installed CHAOS_BINARY=$STARLING go test -tags clients -count=1 -vet=off ./scenarios
