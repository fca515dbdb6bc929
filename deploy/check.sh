#!/usr/bin/env bash
# Checks the alerts, the systemd unit, the chart and the image. It runs the manual's setup and the chart's pods in network namespaces,
# and builds and runs the image. A check is skipped, with a message, if its tool is missing.
set -euo pipefail
cd "$(dirname "$0")/.."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# has TOOL CHECK: prints the heading of a check, and succeeds only if the tool that it needs is installed.
has() {
	if command -v "$1" >/dev/null; then
		echo "== $2"
	else
		echo "== $2: skipped, because $1 is not installed"
		return 1
	fi
}

# run_e2e FLAGS: runs tests of the module internal/dev/e2e. It fails if -run matches no test, which go test itself accepts.
run_e2e() {
	go test -C internal/dev/e2e -tags e2e -count=1 . "$@" | tee "$work/e2e.log"
	! grep -qE 'no tests to run|no test files' "$work/e2e.log"
}

unit() {
	local name
	for name in starling.service starling-follow.service; do
		sed "s|^ExecStart=[^ ]*|ExecStart=$(command -v true)|" "deploy/$name" >"$work/$name"
		systemd-analyze verify "$work/$name"
		systemd-analyze security --offline=yes --no-pager --threshold=20 "$work/$name" | tail -n 1
	done

	# Booting must not wait for a node that waits for other machines.
	mkdir "$work/multi-user.target.wants"
	ln -s ../starling.service "$work/multi-user.target.wants/"
	SYSTEMD_UNIT_PATH="$work:" SYSTEMD_LOG_LEVEL=debug systemd-analyze verify --man=no multi-user.target >"$work/target" 2>/dev/null || true
	grep -q 'Wants: starling.service' "$work/target" || { echo "systemd-analyze did not describe multi-user.target"; return 1; }
	if grep -q 'After: starling.service' "$work/target"; then
		echo "multi-user.target waits for the node"
		return 1
	fi
}

# run_isolated PATTERN: runs tests that need their own namespaces.
run_isolated() {
	if ! unshare --map-root-user --net ip link add name probe type veth; then
		echo "skipped: this machine does not allow user and network namespaces"
		return
	fi
	# The image is built with the same flags, so its build finds every package in Go's cache.
	make -s build
	run_e2e -parallel=3 -run "$1" -args -starling="$PWD/bin/starling"
}

# builder runs buildah with a temporary image store.
builder() { buildah --storage-driver=vfs --root="$work/store" --runroot="$work/run" "$@" 2> >(grep -v "CNI config" >&2); }

# image builds and runs the image from the last commit. The local Go replaces the golang base image, so no registry is needed.
image() {
	export BUILDAH_ISOLATION=chroot
	local root="$work/golang/root"
	mkdir -p "$root"/{usr,root,etc/ssl/certs} && mkdir -m 1777 "$root/tmp"
	for dir in bin lib lib64; do ln -s "usr/$dir" "$root/$dir"; done
	cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
	builder bud -q -t golang:1.27 -f - "$work/golang" <<-END
		FROM scratch
		COPY root /
		ENV PATH=/golang/bin:/usr/bin:/bin GOMODCACHE=/modules GOCACHE=/cache GOPROXY=off
	END
	git clone -q --depth=1 "file://$PWD" "$work/source"
	echo "STARLING_SECRET=example" >"$work/source/deploy/.env"
	builder bud -q -o "$work/context" -f - "$work/source" <<<$'FROM scratch\nCOPY deploy /' >/dev/null
	[ -e "$work/context/compose.yml" ] && [ ! -e "$work/context/.env" ] || { echo "the build context contains deploy/.env"; return 1; }
	builder bud -q -t starling -f deploy/Dockerfile ${PGO:+--build-arg "PGO=$PGO"} -v /usr:/usr:ro -v "$(go env GOROOT):/golang:ro" \
		-v "$(go env GOMODCACHE):/modules" -v "$(go env GOCACHE):/cache" "$work/source"

	local node url=127.0.0.1:25701
	node=$(builder from starling)
	mkfifo "$work/stdin"
	builder run "$node" -- starling serve --exit-with-stdin --log-level=warn --listen="$url" --admin=127.0.0.1:25801 \
		--peer=127.0.0.1:25901 --gossip=127.0.0.1:25951 <"$work/stdin" &
	exec 3>"$work/stdin"
	for _ in {1..60}; do
		builder run "$node" -- starling put carts/ann milk --endpoint="$url" 2>"$work/error" && break
		sleep 1
	done
	local got
	got=$(builder run "$node" -- starling get carts/ann --endpoint="$url") || cat "$work/error"
	exec 3>&-
	wait
	[ "$got" = milk ] || { echo "the image returned \"$got\""; return 1; }
	echo "the image builds, starts, and serves a write and a read"
}

if has promtool alerts; then
	promtool check rules deploy/alerts.yml
	promtool test rules deploy/alerts_test.yml
fi
if has systemd-analyze "systemd unit"; then unit; fi
if has ip "setup of three nodes"; then
	if [ "$(id -u)" = 0 ]; then run_isolated '^TestSetUpThreeNodes$'; else echo "skipped: this check needs root"; fi
fi
if has helm chart; then
	helm lint --quiet deploy/chart
	run_e2e -run '^TestChart'
	if has ip "the chart's pods"; then run_isolated '^TestPods'; fi
fi
if has buildah image; then image; fi
