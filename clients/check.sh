#!/usr/bin/env bash
# Builds both packages, installs them outside the checkout, and runs their type checkers, their tests and the shared scenarios.
# The linters run in `make check`. STARLING names the server's binary; by default it is bin/starling, from `make build`.
set -euo pipefail
cd "$(dirname "$0")"
export STARLING=${STARLING:-$PWD/../bin/starling} PYTHONDONTWRITEBYTECODE=1 PATH=$PATH:/usr/sbin
command -v nginx >/dev/null || { echo "nginx is missing: install it" >&2; exit 1; }
[ -x "$STARLING" ] || { echo "$STARLING is missing: run make build" >&2; exit 1; }

installed=$(mktemp -d)
trap 'rm -rf "$installed"' EXIT
python3 -m venv "$installed/venv"
python=$installed/venv/bin/python
PYTHON=$python ./build.sh "$installed"
"$python" -m pip install --quiet --disable-pip-version-check --no-compile -c ../.ci/lint/requirements.txt mypy gunicorn==27.0.1 \
	"$installed"/*.whl
npm install --prefix "$installed" --loglevel=error --no-audit --no-fund "$installed"/*.tgz
cmp ../LICENSE "$installed"/venv/lib/*/site-packages/starling_kv-*.dist-info/licenses/LICENSE
cmp ../LICENSE "$installed/node_modules/@starling-kv/client/LICENSE"

(cd python && "$python" -m mypy --cache-dir=/dev/null)
"$python" -m unittest discover -s python/tests
(cd typescript && npm ci --ignore-scripts --loglevel=error && cp -R "$installed/node_modules/@starling-kv/client/dist" . && npm test)

# The npm package also installs from a folder in which nothing has been built, and CommonJS projects find its types.
# Only TypeScript 5 and older need typesVersions for that.
mkdir "$installed/folder" "$installed/app"
cp -R typescript/{src,package.json,tsconfig*.json} "$installed/folder"
npm install --prefix "$installed/app" --install-links --loglevel=error --no-audit --no-fund "$installed/folder"
printf 'export * as %s from "@starling-kv/client%s";\n' client "" sync /sync file /sync/file >"$installed/app/main.ts"
npm exec --yes --package=typescript@5.9.3 -- tsc --strict --skipLibCheck --module commonjs --target es2022 "$installed/app/main.ts"
(cd "$installed/app" && node --input-type=module -e 'import "@starling-kv/client"')

STARLING_CLIENTS=$installed CHAOS_BINARY=$STARLING go test -tags clients -count=1 -vet=off ./scenarios
