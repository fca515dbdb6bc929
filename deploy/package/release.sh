#!/usr/bin/env bash
# Builds the release archives, the Debian packages and their checksums in bin/release. It publishes nothing.
# Run it with `make release`, which sets GO, GO_LDFLAGS, PGO, PLATFORMS and GORELEASER.
set -euo pipefail
cd "$(dirname "$0")/../.."
umask 022
# These variables override personal settings that would change the output.
export TZ=UTC GOFLAGS=-mod=readonly GOWORK=off
unset GOOS GOARCH

if ! SOURCE_DATE_EPOCH=$(git log -1 --format=%ct); then
	echo "release: cannot read the time of the commit: run make release in a git clone" >&2
	exit 1
fi
[ -z "$(git status --porcelain)" ] || echo "release: warning: the tree has uncommitted changes, so nobody can reproduce this build" >&2

rm -rf bin/release bin/stage
mkdir -p bin/stage/completions
trap 'rm -rf bin/stage' EXIT

# The version and the completions come from a binary for this machine, so the file names agree with `starling version`.
CGO_ENABLED=0 "$GO" build -pgo="$PGO" -trimpath -ldflags="$GO_LDFLAGS" -o bin/stage/starling ./cmd/starling
VERSION=$(bin/stage/starling version | sed -E 's/^starling ([^,]+),.*/\1/')

# Commit hashes have no order. For dpkg, RELEASE+HASH therefore becomes a prerelease that begins with the commit's time.
commit_time=$(git log -1 --format=%cd --date=format-local:%Y%m%d%H%M%S)
DEB_VERSION=$(sed -E "s/\+([0-9a-f]{12})\$/.0-$commit_time.g\1/" <<<"$VERSION")
export SOURCE_DATE_EPOCH VERSION DEB_VERSION

bin/stage/starling completion bash >bin/stage/completions/starling.bash
bin/stage/starling completion fish >bin/stage/completions/starling.fish
# zsh loads this file at the first Tab. The script only registers a handler, so the last line also calls it.
{
	echo '#compdef starling'
	bin/stage/starling completion zsh
	echo "eval \"\$_comps[starling]\""
} >bin/stage/completions/_starling

sed 's|^ExecStart=/usr/local/bin/|ExecStart=/usr/bin/|; /^# Install this file/d' deploy/starling.service >bin/stage/debian.service

# GoReleaser does not expand variables in its list of targets.
if [ -n "$PLATFORMS" ]; then targets="s|targets: .*|targets: [$(xargs <<<"$PLATFORMS" | tr '/ ' '_,')]|"; fi
sed "${targets:-}" deploy/package/goreleaser.yaml >bin/stage/goreleaser.yaml

# In snapshot mode, GoReleaser needs no tag and uploads nothing.
$GORELEASER release --snapshot --timeout=2h --config=bin/stage/goreleaser.yaml

mkdir bin/release
mv bin/stage/dist/SHA256SUMS bin/release/
while read -r _ file; do mv "bin/stage/dist/$file" bin/release/; done <bin/release/SHA256SUMS
cat bin/release/SHA256SUMS
