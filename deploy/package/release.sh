#!/usr/bin/env bash
# Builds the release archives, the Debian packages, the client packages and their checksums in bin/release. It publishes nothing.
# Run it with `make release`, which sets GO, GO_LDFLAGS, GO_TAGS, PGO, PLATFORMS and GORELEASER.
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
CGO_ENABLED=0 "$GO" build -pgo="$PGO" -trimpath -tags="$GO_TAGS" -ldflags="$GO_LDFLAGS" -o bin/stage/starling ./cmd/starling
VERSION=$(bin/stage/starling version | sed -E 's/^starling ([^,]+),.*/\1/')

# Commit hashes have no order. For dpkg, RELEASE+HASH therefore becomes a prerelease that begins with the commit's time.
commit_time=$(git log -1 --format=%cd --date=format-local:%Y%m%d%H%M%S)
DEB_VERSION=$(sed -E "s/\+([0-9a-f]{12})\$/.0-$commit_time.g\1/" <<<"$VERSION")
# The default address is in a reserved domain, and reaches nobody. Whoever publishes the packages sets their own.
MAINTAINER=${MAINTAINER:-Starling project <nobody@starling.invalid>}
export SOURCE_DATE_EPOCH VERSION DEB_VERSION MAINTAINER

bin/stage/starling completion bash >bin/stage/completions/starling.bash
bin/stage/starling completion fish >bin/stage/completions/starling.fish
# zsh loads this file at the first Tab. The script only registers a handler, so the last line also calls it.
{
	echo '#compdef starling'
	bin/stage/starling completion zsh
	echo "eval \"\$_comps[starling]\""
} >bin/stage/completions/_starling

adapt_unit() { sed 's|^ExecStart=/usr/local/bin/|ExecStart=/usr/bin/|; /^# Install this file/d' "$1"; }
adapt_unit deploy/starling.service >bin/stage/debian.service
adapt_unit deploy/starling-follow.service >bin/stage/debian-follow.service

# The example configuration is the one in the manual, and the manual page is the program's help, so neither can fall behind.
awk '/```toml/ { inside = 1; next } inside && /```/ { exit } inside { sub(/^ +/, ""); print }' docs/deploy.md >bin/stage/node.toml
{
	printf '%s\n' ".TH STARLING 1 $(git log -1 --format=%cs) \"starling $VERSION\"" \
		'.SH NAME' 'starling \- leaderless, replicated key-value store' '.SH DESCRIPTION' .nf
	COLUMNS=72 bin/stage/starling --help | sed 's/\\/\\e/g; s/-/\\-/g; s/^/\\\&/'
	printf '%s\n' .fi '.SH FILES' .TP /etc/starling/node.toml \
		'The configuration that starling.service uses. There is an example in /usr/share/doc/starling/examples.'
} | gzip -9n >bin/stage/starling.1.gz

gzip -9n <<END >bin/stage/changelog.gz
starling ($(tr - '~' <<<"$DEB_VERSION")) unstable; urgency=medium

  * Built from commit $(git rev-parse HEAD).
  * Before an upgrade, read CHANGELOG.md and upgrading.md
    in /usr/share/doc/starling.

 -- $MAINTAINER  $(git log -1 --format=%cD)
END

cat <<END >bin/stage/copyright
Starling is licensed under the Apache License, version 2.0, whose text is in
/usr/share/common-licenses/Apache-2.0. The copyright notices and licenses of
its libraries are in /usr/share/doc/starling/THIRD-PARTY-LICENSES.
END

# list_modules prints the name and the directory of each library that is linked into the program.
list_modules() {
	echo "Go $("$GO" env GOROOT)"
	for os in linux darwin; do
		CGO_ENABLED=0 GOOS=$os "$GO" list -deps -f '{{with .Module}}{{if not .Main}}{{.Path}}@{{.Version}} {{.Dir}}{{end}}{{end}}' ./cmd/starling
	done | LC_ALL=C sort -u
}
list_modules | while read -r module dir; do
	files=$(find "$dir/" -maxdepth 1 -type f \( -iname '*licen[sc]e*' -o -iname 'copying*' -o -iname 'notice*' \) | LC_ALL=C sort)
	[ -n "$files" ] || { echo "release: $module has no license file in $dir" >&2; exit 1; }
	while read -r file; do
		printf '==== %s: %s ====\n\n%s\n\n' "$module" "${file##*/}" "$(cat "$file")"
	done <<<"$files"
done >bin/stage/THIRD-PARTY-LICENSES

# GoReleaser does not expand variables in its list of targets.
if [ -n "$PLATFORMS" ]; then targets="s|targets: .*|targets: [$(xargs <<<"$PLATFORMS" | tr '/ ' '_,')]|"; fi
sed "${targets:-}" deploy/package/goreleaser.yaml >bin/stage/goreleaser.yaml

# In snapshot mode, GoReleaser needs no tag and uploads nothing.
$GORELEASER release --snapshot --timeout=2h --config=bin/stage/goreleaser.yaml

mkdir bin/release
mv bin/stage/dist/SHA256SUMS bin/release/
while read -r _ file; do mv "bin/stage/dist/$file" bin/release/; done <bin/release/SHA256SUMS

clients/build.sh bin/stage/clients
(cd bin/stage/clients && shasum -a 256 -- *) >>bin/release/SHA256SUMS
mv bin/stage/clients/* bin/release/
cat bin/release/SHA256SUMS
