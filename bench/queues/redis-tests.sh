#!/usr/bin/env bash
# Runs Redis' own tests of lists and streams against a running server: redis-tests.sh HOST PORT [DB]
set -uo pipefail
[ $# -ge 2 ] || {
	cat >&2 <<END
usage: redis-tests.sh HOST PORT [DB]

Runs Redis' own tests of lists and streams and prints each by name. THEY EMPTY THE SERVER: all databases, or with DB that
one alone. Tests that redis-tests.skip names are left out. UNITS="multi scripting" runs other files of tests/unit.
END
	exit 2
}
here=$(cd "$(dirname "$0")" && pwd)
CACHE=${CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/starling-queues}
if [ ! -e "$CACHE/redis/tests/test_helper.tcl" ]; then
	echo "first get them: git clone --depth 1 --branch 7.0.15 https://github.com/redis/redis $CACHE/redis" >&2
	exit 2
fi
command -v tclsh >/dev/null || {
	echo "tclsh is missing: apt-get install tcl" >&2
	exit 2
}
options=(--host "$1" --port "$2" --durable --ignore-encoding --ignore-digest --tags -needs:repl --skipfile "$here/redis-tests.skip")
[ -z "${3:-}" ] || {
	export DB=$3
	options+=(--singledb)
}
for unit in ${UNITS:-type/list type/list-2 type/list-3 type/stream type/stream-cgroups}; do
	options+=(--single "unit/$unit")
done
mkdir -p "$CACHE/logs"
cd "$CACHE/redis" || exit
TERM=dumb tclsh "$here/redis-tests.tcl" "${options[@]}" 2>&1 | tee "$CACHE/logs/redis-tests-$2.log" | awk '
	reason != "" { print "        " substr(index($0, reason) ? $0 : reason, 1, 200); reason = "" } # the test runner may truncate the reason
	wanted { reason = $0; wanted = 0; next }
	/^Testing / { print $2 }
	/^\[ok\]: / { passed++; sub(/ \([0-9]+ ms\)$/, ""); print "passed  " substr($0, 7) }
	/^\[err\]: / { failed++; print "FAILED  " substr($0, 8); wanted = 1 }
	/^\[skip\]: / { skipped++; print "skipped " substr($0, 9) }
	/^\[ignore\]: / { skipped++; print "skipped " substr($0, 11) }
	/^\[exception\]: / { failed++; print "FAILED  " substr($0, 14); wanted = 1 }
	END { printf "%d passed, %d failed, %d skipped\n", passed, failed, skipped; exit failed > 0 || passed == 0 }'
