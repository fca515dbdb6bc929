#!/usr/bin/env bash
# Installs the load programs go, python, asyncio and typescript: install.sh SOURCE DIR [--peers]
# They use the clients in the source tree SOURCE, which may be that of another commit. With --peers, they also get the clients of
# NATS and Redis. DIR must be empty or missing. Needs Go, Python 3.15 and Node.js 26.
set -euo pipefail
[[ $# -eq 2 || $# -eq 3 && $3 == --peers ]] || { echo "usage: $0 SOURCE DIR [--peers]" >&2; exit 2; }
mkdir -p "$2"
[ -z "$(ls -A "$2")" ] || { echo "$2 is not empty: remove it, or name another directory" >&2; exit 2; }
here=$(cd "$(dirname "$0")" && pwd) source=$(cd "$1" && pwd) out=$(cd "$2" && pwd)
python_peers=() node_peers=()
if [ $# -eq 3 ]; then
	python_peers=(nats-py==2.17.0 redis==8.2.1 hiredis==3.5.0)
	node_peers=(@nats-io/kv@3.4.0 @nats-io/transport-node@3.5.0 ioredis@6.2.0)
fi

# The source tree determines the module, and thus the client, although the file may be outside it.
go build -C "$source" -o "$out/go" "$here/goload/main.go"

# Go ignores a directory whose name begins with an underscore. Some libraries contain Go code, which ./... would match.
lib=$out/_lib
mkdir -p "$lib/client"
cp "$here/load.py" "$here/load.mts" "$lib"
python3 -m venv "$lib/venv"
"$lib/venv/bin/pip" install --quiet --disable-pip-version-check "$source/clients/python" "${python_peers[@]}"
# npm compiles the package in its own folder, so it gets a copy.
cp -R "$source"/clients/typescript/{src,package.json,tsconfig*.json} "$lib/client"
npm install --prefix "$lib" --install-links --loglevel=error --no-audit --no-fund "$lib/client" "${node_peers[@]}" >/dev/null

write_launcher() {
	printf '#!/usr/bin/env bash\nexec %s "$@"\n' "$(printf '%q ' "${@:2}")" >"$out/$1"
	chmod +x "$out/$1"
}
write_launcher python "$lib/venv/bin/python" "$lib/load.py" thread
write_launcher asyncio "$lib/venv/bin/python" "$lib/load.py" asyncio
write_launcher typescript node "$lib/load.mts"
