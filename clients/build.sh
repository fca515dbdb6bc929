#!/usr/bin/env bash
# Builds the Python wheel and the npm archive in the given folder. It needs Python 3.15 and Node.js 26, or later versions.
set -euo pipefail
mkdir -p "${1:?usage: clients/build.sh FOLDER}"
out=$(cd "$1" && pwd)
cd "$(dirname "$0")"

# A copy keeps ignored files out of the packages.
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
git ls-files -z --cached --others --exclude-standard python typescript | tar -c --null -T - | tar -x -C "$stage"

"${PYTHON:-python3}" -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$out" "$stage/python"
cd "$stage/typescript"
npm ci --ignore-scripts --loglevel=error
npm pack --loglevel=error --pack-destination "$out"
